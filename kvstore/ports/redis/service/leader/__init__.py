"""The side of the shard's leader: it runs requests in group commits, and holds blocked commands."""
