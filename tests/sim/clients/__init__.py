"""The clients of random runs, one file for each kind."""
