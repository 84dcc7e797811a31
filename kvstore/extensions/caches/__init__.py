"""Caches in the memory of the shard leaders."""
