"""Importing a family's module enters its generators."""

from tests.integration.redis_comparison import hashes, keys, sets, strings

__all__ = ["hashes", "keys", "sets", "strings"]
