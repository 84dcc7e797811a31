"""Commands on sorted sets. `engine/scores.py` describes how they are stored."""

from kvstore.ports.redis.engine.commands.sorted_sets import combining, members, ranges

__all__ = ["combining", "members", "ranges"]
