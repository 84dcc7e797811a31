"""`kvctl backup`: creates, verifies and restores backups."""
