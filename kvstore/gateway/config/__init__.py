"""Reads and validates the gateway's configuration. `gateway/settings.py` declares it."""
