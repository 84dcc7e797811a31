"""Queries of locks and elections."""

from __future__ import annotations

from kvstore.store.results import Fields


class ClaimAnswer(Fields):
    fence: int
    """0 while the claim waits in the queue."""


class HolderAnswer(Fields):
    value: bytes
    fence: int
    due_ms: int
    waiting_count: int
