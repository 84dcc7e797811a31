"""Importing a family's module enters its generators."""

from tests.integration.redis_comparison import (
    bitmaps,
    consumer_groups,
    hashes,
    hyperloglog,
    keys,
    lists,
    scripts,
    sets,
    sorted_sets,
    sorting,
    streams,
    strings,
)

__all__ = [
    "bitmaps",
    "consumer_groups",
    "hashes",
    "hyperloglog",
    "keys",
    "lists",
    "scripts",
    "sets",
    "sorted_sets",
    "sorting",
    "streams",
    "strings",
]
