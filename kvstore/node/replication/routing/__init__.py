"""Brings each call to a replica that may answer it, on this node or on another."""
