"""Replicated counters for rate limits."""
