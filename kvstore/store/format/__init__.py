"""The layout of keys and records in a tablet."""
