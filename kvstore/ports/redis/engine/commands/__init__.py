"""The commands, a module for each family. Importing a module enters its commands in
`kvstore.ports.redis.engine.table`."""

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
