"""Turns a full copy, or the items of the change stream, into the steps that feed a standby cluster.

Send each step to `POST /v1/mirror`, and the next one only after its answer. The standby has the only record
of the progress: after any failure, claim a new epoch and begin with a new `Feeder` at the claim's position.
"""

from collections.abc import Iterator
from itertools import starmap
from typing import Any, Final

import msgspec

from kvstore.backup_format.blocks import Row
from kvstore.backup_format.changes import Cut, Item, Keys, Leases, Position, Records
from kvstore.backup_format.rows import KeyRow

BATCH_ROWS: Final = 1000
BATCH_BYTES: Final = 1 << 20
"""The most bytes of rows in one batch. A row that is larger is sent in a batch of its own."""
_KEY: Final = 0
_LEASE: Final = 1
"""The tags of the rows in `store/standby/ops.py`."""

type Step = dict[str, Any]


def position_of(packed: bytes) -> Position:
    return msgspec.msgpack.decode(packed, type=Position)


class Feeder:
    """Collects rows into batches for the standby, and keeps at most one batch in memory. With `is_full`, the
    items up to the first cut are a full copy, which replaces all of the standby's data at that cut."""

    def __init__(self, standby_id: bytes, epoch: int, *, is_full: bool) -> None:
        self._head = {"step": "feed", "id": standby_id, "epoch": epoch}
        self._is_full = is_full
        self._batch = 1
        self._rows: list[Row] = []
        self._byte_count = 0
        self._leases_from = 0
        self._records: dict[bytes, bytes] | None = None

    def steps(self, item: Item) -> Iterator[Step]:
        match item:
            case Keys():
                # The standby assigns new revisions in the order of the rows, so keep the source's order.
                for key in sorted(starmap(KeyRow, item.rows), key=lambda each: each.revision):
                    yield from self._add(_key_row(key, item.clock_ms), key.byte_count)
            case Leases():
                if item.is_reset:
                    if self._rows:
                        yield self._step()
                    self._leases_from = self._batch
                for row in (*([lease_id] for lease_id in item.ended), *item.rows):
                    yield from self._add([_LEASE, *row], len(row[0]))
            case Records():
                self._records = {key: value for key, value, *_ in item.rows}
            case Cut():
                yield from self._cut(item)

    def _add(self, row: Row, byte_count: int) -> Iterator[Step]:
        if self._rows and (len(self._rows) >= BATCH_ROWS or self._byte_count + byte_count > BATCH_BYTES):
            yield self._step()
        self._rows.append(row)
        self._byte_count += byte_count

    def _cut(self, cut: Cut) -> Iterator[Step]:
        if self._byte_count > BATCH_BYTES:
            yield self._step()
        shards = cut.position.shards
        revision, clock_ms = max(each.revision_max for each in shards), max(each.clock_ms for each in shards)
        # Convert the times to the source's clock. Otherwise, if the mirror's clock is ahead, the cut would
        # look fresh long after the mirror has died.
        begun_ms, until_ms = cut.begun_ms - cut.skew_ms, cut.time_ms - cut.skew_ms
        facts = [begun_ms, revision, clock_ms, self._is_full, self._leases_from, until_ms]
        step = self._step(cut=facts, position=msgspec.msgpack.encode(cut.position), records=self._records)
        self._is_full, self._leases_from, self._records = False, 0, None
        yield step

    def _step(self, **fields: Any) -> Step:
        step = {**self._head, "batch": self._batch, "rows": self._rows, **fields}
        self._batch, self._rows, self._byte_count = self._batch + 1, [], 0
        return step


def _key_row(row: KeyRow, clock_ms: int) -> Row:
    if row.value is None and not row.revision:
        return [_KEY, row.key]
    ttl_ms = None if row.due_ms is None else min(max(1, row.due_ms - clock_ms), 1 << 62)
    fields = [_KEY, row.key, row.value, row.content_type, row.lease, ttl_ms]
    if row.is_of_etcd:
        return [*fields, [row.revision, row.create_revision or 1, row.version or 1]]
    return [*fields, None, [row.create_revision, row.version]] if row.version else fields
