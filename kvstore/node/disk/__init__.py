"""Manages a node's disk: opens and flushes tablets, reclaims log segments and monitors free space."""
