"""The table of states: what a program sees of each operation while the store refuses some requests."""
