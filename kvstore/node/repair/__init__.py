"""Quarantine of damaged replicas, and their offline repair."""
