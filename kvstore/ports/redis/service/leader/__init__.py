"""The code for a shard's leader: it runs and commits requests in batches, and holds blocked commands."""
