"""Pinning history for a backup, and filling a shard from a backup."""
