"""Implements the Redis commands on one database. It is pure: time and random numbers come from `Records`."""
