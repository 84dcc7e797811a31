"""Quotas. `record` has their definitions, `ledger` the rule that keeps the slack, and `gate` applies it."""
