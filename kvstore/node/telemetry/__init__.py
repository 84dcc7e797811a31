"""The metrics and the Raft trace of a node."""
