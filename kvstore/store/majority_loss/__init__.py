"""Continuing a shard from one replica after its majority is lost."""
