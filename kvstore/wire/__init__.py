"""The encodings used between nodes, and between clients and nodes. Pure, no I/O."""
