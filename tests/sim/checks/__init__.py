"""Invariants, and the checks at the end of a run."""
