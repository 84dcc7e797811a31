"""The ordered key-value engines under a tablet."""
