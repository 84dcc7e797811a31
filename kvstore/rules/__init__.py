"""The decisions of rate limits, caches, experiments and access. Nodes and clients share this pure code."""
