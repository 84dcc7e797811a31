"""The commands, a module for each family. Importing a module enters its commands in `kvstore.redis.table`."""

from kvstore.redis.commands import (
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
