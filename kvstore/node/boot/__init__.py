"""Founds a cluster, and records in each data directory which node and cluster it belongs to."""
