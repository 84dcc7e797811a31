"""A full backup: taking, keeping, reading and restoring it."""
