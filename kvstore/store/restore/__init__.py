"""Pausing a shard for a backup, and filling a shard from one."""
