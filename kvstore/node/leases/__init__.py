"""Attaching keys to leases, renewing leases, and driving the expiry of leases and keys."""
