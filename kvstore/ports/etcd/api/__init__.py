"""Defines etcd's API: its methods, messages, response header and status codes."""
