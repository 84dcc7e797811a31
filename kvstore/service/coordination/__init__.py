"""Leases, locks, elections and work queues."""
