"""Importing a family's module enters its generators."""

from tests.integration.redis_comparison import (
    hashes,
    keys,
    lists,
    scripts,
    sets,
    sorted_sets,
    streams,
    strings,
)

__all__ = ["hashes", "keys", "lists", "scripts", "sets", "sorted_sets", "streams", "strings"]
