"""Splitting a shard: the seal that ends it, and the division of its tablet into two."""
