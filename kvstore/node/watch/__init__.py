"""Watches: streams of changes, read from the shards' change logs. `feed.py` explains the design."""

from kvstore.node.watch.hub import Watches
from kvstore.node.watch.interests import Interest

__all__ = ["Interest", "Watches"]
