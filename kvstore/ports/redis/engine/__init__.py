"""Implements the Redis commands on one database, without I/O: `Records` gives data, time and randomness."""
