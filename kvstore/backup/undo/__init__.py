"""Sets keys of a live cluster back to those of a backup."""
