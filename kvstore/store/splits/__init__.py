"""Splitting a shard: the seal that ends it, and the two tablets that are made from its own."""
