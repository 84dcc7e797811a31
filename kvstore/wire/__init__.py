"""The encodings used between nodes, and between clients and nodes. This package does no I/O."""
