"""Runs commands on a snapshot of a replica, both for reads and for the leader's batches of writes."""
