"""Queries of keys, ranges and the change log."""

from __future__ import annotations

from kvstore.store.ops import Packed
from kvstore.store.results import Fields


class Revisions(Fields):
    newest: int
    compacted: int
    """The oldest readable revision."""


class Row(Fields):
    """A key, followed by the fields of its `Item`."""

    key: bytes
    value: bytes | None
    revision: int
    create_revision: int
    version: int
    content_type: str | None
    lease: bytes | None
    deadline_ms: int | None


class ScanPage(Fields):
    rows: list[Packed]
    """Each is a `Row`."""
    has_more: bool
    """To get the next page of the same snapshot, set the options `after=last_key` and `revision`."""
    revision: int
    last_key: bytes | None


class CountPage(Fields):
    """Like `ScanPage`, with the number of rows instead of the rows."""

    count: int
    has_more: bool
    revision: int
    last_key: bytes | None


class ChangeRow(Fields):
    revision: int
    kind: int
    """`records.CHANGE_PUT`, `CHANGE_DELETE` or `CHANGE_EXPIRE`."""
    key: bytes
    item: Packed | None
    """The `Item` that was written; None for a deletion."""
    prev: Packed | None
    """The replaced `Item`, if the option `prev` is set."""
    before: int
    after: int
    """`before` and `after` count the other changes of the same revision, including unselected keys."""


class ChangePage(Fields):
    rows: list[Packed]
    """Each is a `ChangeRow`."""
    next_revision: int
