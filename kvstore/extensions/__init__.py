"""Applications that run inside a node: rate limits, caches and experiments."""
