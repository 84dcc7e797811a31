"""The query of rate limit counters."""

from __future__ import annotations

from kvstore.store.results import Fields


class CountersAnswer(Fields):
    is_known: bool
    """A request with the query's identity may have been applied already."""
    states: list[bytes | None]
