"""Moves replicas: each shard's leader changes the Raft configuration to match the desired placement."""
