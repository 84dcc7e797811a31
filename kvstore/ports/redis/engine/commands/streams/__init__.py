"""Commands on streams and their consumer groups."""

from kvstore.ports.redis.engine.commands.streams import deliveries, entries, groups, info

__all__ = ["deliveries", "entries", "groups", "info"]
