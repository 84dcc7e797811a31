"""The query of a shard's restore state."""

from __future__ import annotations

from kvstore.store.results import Fields


class RestoreAnswer(Fields):
    restore_id: bytes
    state: int
    key_count: int
