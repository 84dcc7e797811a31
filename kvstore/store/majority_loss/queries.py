"""Queries by which a recovery finds the transactions that it must settle."""

from __future__ import annotations

from typing import Any

from kvstore.store.ops import Packed
from kvstore.store.results import Fields


class TxnRow(Fields):
    txid: bytes
    state: int
    participants: list[list[int]]
    """Pairs of shard and `not_after_ms`; empty in state NO."""
    detail: Any
    """The `Vote` in state YES, `[branch, revision]` in state COMMITTED, else None."""


class TxnPage(Fields):
    copy_clock_ms: int | None
    """The shard clock that the surviving copy had reached; None unless a recovery has closed the shard."""
    rows: list[Packed]
    """Each is a `TxnRow`."""
    has_more: bool
