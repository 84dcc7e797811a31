"""`kvctl backup restore --prefix`: sets the keys of a live cluster back to those of a backup.

It first compares, and stores a plan. Each write of the plan is conditional on the key being as the comparison
saw it. There is no other state: a second run compares again, and finds only what is left to do.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from hashlib import sha256
from heapq import merge
from itertools import groupby
from sqlite3 import Connection
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.backup import scratch
from kvstore.backup.errors import checked
from kvstore.backup.events import Copied, OnEvent
from kvstore.backup.full.sources import Source, no_progress
from kvstore.backup.requests import TTL_MS_MIN
from kvstore.client import op
from kvstore.client.blocking.client import Client
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.errors import Conflict, KeyNotFound, LeaseNotFound, QuotaExceeded, TooLarge
from kvstore.reserved import RESERVED

_SCHEMA: Final = """
    CREATE TABLE saved (key BLOB PRIMARY KEY, value BLOB, content_type TEXT, lease TEXT, deadline_s REAL);
    CREATE TABLE live (key BLOB PRIMARY KEY, digest BLOB, revision INTEGER, deadline_s REAL) WITHOUT ROWID;
    CREATE TABLE plan (key BLOB PRIMARY KEY, kind TEXT, revision INTEGER) WITHOUT ROWID;
    CREATE TABLE leases (id TEXT PRIMARY KEY, is_alive INTEGER) WITHOUT ROWID;
"""
NAMED_MAX: Final = 5
"""Keys of each kind that a summary names."""
DEADLINE_SLACK_S: Final = 3.0
"""Deadlines this close count as equal: different clocks give them, and backups are dated to a second."""
BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 1 << 20

WRITES: Final = ("create", "overwrite", "delete")
PROTECTED: Final = tuple(prefix for prefix, owner in RESERVED.items() if owner.is_protected)


class Choices(NamedTuple):
    prefix: bytes
    only_missing: bool
    delete_new: bool
    rate: float | None
    """In MB/s."""
    skew_ms: int = 0
    """How far the clock that dated the backup was ahead of this machine's."""


@contextmanager
def compared(client: Client, source: Source, choices: Choices, timeout_s: float) -> Iterator[Reverter]:
    """Compares the cluster with the backup, and writes nothing. Raises CheckFailed."""
    with scratch.database(_SCHEMA) as tables:
        reverter = Reverter(client, tables, choices, timeout_s)
        checked(lambda: reverter.compare(source))
        yield reverter


class _Saved(NamedTuple):
    key: bytes
    value: bytes
    content_type: str | None
    lease: str | None
    deadline_s: float | None
    """Unix time."""


class _Live(NamedTuple):
    key: bytes
    digest: bytes
    revision: int
    deadline_s: float | None

    def is_like(self, then: _Saved) -> bool:
        if self.digest != _digest(then):
            return False
        if self.deadline_s is None or then.deadline_s is None:
            return self.deadline_s == then.deadline_s
        return abs(self.deadline_s - then.deadline_s) <= DEADLINE_SLACK_S


def _digest(item: _Saved | Item) -> bytes:
    return sha256(msgspec.msgpack.encode([item.value, item.content_type, item.lease])).digest()


class Tally:
    """The number of keys of each kind, and the first few of them."""

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self.named: dict[str, list[bytes]] = {}

    def add(self, kind: str, key: bytes) -> None:
        self.counts[kind] += 1
        if self.counts[kind] <= NAMED_MAX and kind != "same":
            self.named.setdefault(kind, []).append(key)


class Reverter:
    """Call `compare`, then `write`. `tables` must have `_SCHEMA`."""

    def __init__(self, client: Client, tables: Connection, choices: Choices, timeout_s: float) -> None:
        self._client = client
        self._tables = tables
        self._choices = choices
        self._timeout_s = timeout_s
        self.planned = Tally()
        self.done = Tally()

    def compare(self, source: Source) -> None:
        """Reads all of the backup. Raises Corrupt."""
        self._tables.executemany("INSERT INTO saved VALUES (?, ?, ?, ?, ?)", self._saved_in(source))
        saved = map(_Saved._make, self._tables.execute("SELECT * FROM saved ORDER BY key"))
        self._tables.executemany("INSERT INTO live VALUES (?, ?, ?, ?)", self._scan())
        live = map(_Live._make, self._tables.execute("SELECT * FROM live ORDER BY key"))
        both: Iterator[_Saved | _Live] = merge(saved, live, key=lambda each: each.key)
        for key, group in groupby(both, lambda each: each.key):
            found: dict[type, Any] = {type(each): each for each in group}
            then, now = found.get(_Saved), found.get(_Live)
            kind = self._kind_of(then, now)
            self.planned.add(kind, key)
            if kind in WRITES:
                self._tables.execute("INSERT INTO plan VALUES (?, ?, ?)", (key, kind, now and now.revision))

    def _scan(self) -> Iterator[_Live]:
        """Read it without pauses, because a time to live counts from the arrival of its page."""
        for item in self._client.scan(prefix=self._choices.prefix, with_ttl=True, timeout=self._timeout_s):
            if not item.key.startswith(PROTECTED):
                deadline_s = None if item.ttl_s is None else _now_s() + item.ttl_s
                yield _Live(item.key, _digest(item), item.revision, deadline_s)

    def _saved_in(self, source: Source) -> Iterator[_Saved]:
        manifest = source.manifest
        moment_s = datetime.fromisoformat(manifest.created).timestamp() - self._choices.skew_ms / 1000
        for part in (manifest.leases, manifest.records):
            for _ in source.rows_of(part, no_progress):
                pass
        for shard in manifest.shards:
            for rows in source.rows_of(shard, no_progress):
                for key, value, content_type, lease, due_ms, *_ in rows:
                    if not key.startswith(self._choices.prefix):
                        continue
                    if key.startswith(PROTECTED):
                        self.planned.add("reserved", key)
                        continue
                    deadline_s = None if due_ms is None else moment_s + (due_ms - shard.clock_ms) / 1000
                    yield _Saved(key, value, content_type, lease and lease.decode(), deadline_s)
        source.finish()

    def _kind_of(self, then: _Saved | None, now: _Live | None) -> str:
        if then is None:
            return "delete" if self._choices.delete_new else "keep_new"
        if now is not None:
            if now.is_like(then):
                return "same"
            if self._choices.only_missing:
                return "keep_changed"
        if then.deadline_s is not None and then.deadline_s <= _now_s():
            return "expired"
        if then.lease is not None and not self._is_alive(then.lease):
            return "lease_ended"
        return "create" if now is None else "overwrite"

    def _is_alive(self, lease: str) -> bool:
        known = self._tables.execute("SELECT is_alive FROM leases WHERE id = ?", (lease,)).fetchone()
        if known is not None:
            return bool(known[0])
        is_alive = True
        try:
            self._client.lease_info(lease, timeout=self._timeout_s)
        except LeaseNotFound:
            is_alive = False
        self._tables.execute("INSERT INTO leases VALUES (?, ?)", (lease, is_alive))
        return is_alive

    def write(self, report: OnEvent) -> None:
        """Deletions go first, because they make room in quotas."""
        for kind in reversed(WRITES):
            self._write_all(kind, report)

    def _write_all(self, kind: str, report: OnEvent) -> None:
        rate = self._choices.rate
        pending: list[Operation[Any]] = []
        size = 0
        query = "SELECT revision, key, value, content_type, lease, deadline_s FROM plan"
        for revision, *row in self._tables.execute(
            f"{query} LEFT JOIN saved USING (key) WHERE kind = ?", (kind,)
        ):
            then = _Saved(*row)
            if (operation := _operation(kind, revision, then)) is None:
                self.done.add("expired", then.key)
                continue
            pending.append(operation)
            size += operation.bytes_count
            if len(pending) == BATCH_KEYS or size >= BATCH_BYTES:
                self._send(kind, pending, report)
                time.sleep(0 if rate is None else size / (rate * 1e6))
                pending, size = [], 0
        self._send(kind, pending, report)

    def _send(self, planned: str, pending: list[Operation[Any]], report: OnEvent) -> None:
        with self._client.batch(check=False, timeout=self._timeout_s) as batch:
            for operation in pending:
                batch.add(operation)
        for operation in pending:
            match error := operation.pending.error:
                case None:
                    kind = planned
                    report(Copied(1, operation.bytes_count))
                case Conflict() | KeyNotFound():
                    kind = "raced"
                case LeaseNotFound():
                    kind = "lease_ended"
                case TooLarge():
                    kind = "too_large"
                case QuotaExceeded():
                    kind = "over_quota"
                case _:
                    raise error
            self.done.add(kind, operation.key)


def _operation(kind: str, revision: int | None, then: _Saved) -> Operation[Any] | None:
    """None if the key's deadline has passed."""
    if kind == "delete":
        return op.delete(then.key, if_revision=revision)
    left_s = None if then.deadline_s is None else then.deadline_s - _now_s()
    if left_s is not None and left_s <= 0:
        return None
    return op.put(
        then.key,
        then.value,
        ttl=None if left_s is None else max(left_s, TTL_MS_MIN / 1000),
        lease=then.lease,
        content_type=then.content_type,
        if_revision=revision,
        if_absent=revision is None,
    )


def _now_s() -> float:
    return datetime.now(UTC).timestamp()
