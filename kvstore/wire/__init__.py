"""The frames and messages between nodes. This package does no I/O."""
