"""The faults of random runs."""
