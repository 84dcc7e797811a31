"""A living holder keeps its hold, and a dead one loses it after one TTL; see `scenario.py`."""
