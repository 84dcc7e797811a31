"""The commands, one module for each family. Importing a module registers its commands in `table.py`."""

from kvstore.ports.redis.engine.commands import (
    connection,
    hashes,
    keys,
    lists,
    scripts,
    sets,
    sorted_sets,
    streams,
    strings,
)

__all__ = ["connection", "hashes", "keys", "lists", "scripts", "sets", "sorted_sets", "streams", "strings"]
