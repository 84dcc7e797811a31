"""Counts the keys that a range had at a revision: takes the present count from the key index, and corrects it
by the changes made since that revision."""

from kvstore.store.engine.interface import Engine
from kvstore.store.format.records import Meta
from kvstore.store.key_index import tree
from kvstore.store.kv import history


def count_at(
    engine: Engine, meta: Meta, reader: history.Reader, start: bytes, end: bytes | None, revision: int
) -> int | None:
    """Returns the number of keys in the range at `revision`, which must be readable. None means that the
    caller must count them by reading."""
    count = tree.count(engine.get, start, end)
    if count is None or revision == meta.revision or (end is not None and start >= end):
        return count
    gained = reader.keys_gained(start, end, revision)
    return None if gained is None else count - gained
