"""Chooses the revisions of all shards that make a consistent backup."""
