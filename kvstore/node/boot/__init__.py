"""The identity of a node's data directory, and the founding of a cluster."""
