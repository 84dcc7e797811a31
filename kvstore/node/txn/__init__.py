"""Transactions across shards: one node coordinates each, and any shard leader can resolve it."""
