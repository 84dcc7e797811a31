"""The commands, one module for each family. Importing a module registers its commands in `table.py`."""

from kvstore.ports.redis.engine.commands import (
    bitmaps,
    connection,
    hashes,
    hyperloglog,
    keys,
    lists,
    objects,
    scripts,
    sets,
    sorted_sets,
    sorting,
    streams,
    strings,
    undo,
    vacuum,
)

__all__ = [
    "bitmaps",
    "connection",
    "hashes",
    "hyperloglog",
    "keys",
    "lists",
    "objects",
    "scripts",
    "sets",
    "sorted_sets",
    "sorting",
    "streams",
    "strings",
    "vacuum",
    "undo",
]
