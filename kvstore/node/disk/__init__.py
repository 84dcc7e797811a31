"""Manages a node's disk: the replicas' databases (tablets), the log segments and the free space."""
