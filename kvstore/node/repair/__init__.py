"""Replicas that are out of service: quarantined ones, their offline repair, and those that are put aside."""
