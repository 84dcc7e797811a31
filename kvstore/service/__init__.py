"""What a caller can do, independent of any protocol."""
