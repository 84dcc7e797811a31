"""Transfers snapshots of a shard to replicas that are too far behind to catch up from the log."""
