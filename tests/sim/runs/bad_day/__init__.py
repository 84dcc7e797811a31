"""The bad day: a majority is lost in the middle of joins, moves and splits. Start at `scenario.py`."""
