"""Background work, lasting conditions, clients and an operator at once. See `scenario.py`."""
