"""Quotas. `record` has their definitions, `ledger` decides what a shard's leader may admit, and `gate` checks
each write."""
