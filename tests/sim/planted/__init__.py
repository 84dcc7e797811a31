"""Planted bugs, and the proof that the simulator finds them."""
