"""Runs commands on a snapshot of a replica, for reads and for group commits alike."""
