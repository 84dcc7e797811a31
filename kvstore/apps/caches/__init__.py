"""Caches: in one process, in front of the store's keys, and shared through the cluster."""
