"""`kvctl backup restore` of some keys: sets the keys of a live cluster back to those of a backup.

It first compares, and stores a plan. Each write of the plan is conditional on the key being as the comparison
saw it. There is no other state: a second run compares again, and finds only what is left to do.
"""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from heapq import merge
from itertools import groupby
from sqlite3 import Connection
from typing import Any, Final, NamedTuple

from kvstore.backup import scratch
from kvstore.backup.errors import checked
from kvstore.backup.events import Copied, OnEvent
from kvstore.backup.full.sources import Source, no_progress
from kvstore.backup.undo.etcd_keys import EtcdKeys
from kvstore.backup.undo.http_keys import HttpKeys
from kvstore.backup.undo.redis_keys import RedisKeys
from kvstore.backup.undo.space import Saved, Space, Write
from kvstore.backup_format.undo import CHANGES_MAX, TTL_MS_MAX
from kvstore.client.blocking.client import Client
from kvstore.reserved import ETCD_KEYS, is_queue_key, queue_tag
from kvstore.store.queues.layout import SUMMARIES, Summary, decoded, name_in
from kvstore.store.redis.space import prefix_of

_SCHEMA: Final = """
    CREATE TABLE saved (key BLOB PRIMARY KEY, value BLOB, content_type TEXT, lease TEXT, deadline_s REAL);
    CREATE TABLE live (key BLOB PRIMARY KEY, digest BLOB, revision INTEGER, deadline_s REAL) WITHOUT ROWID;
    CREATE TABLE plan (key BLOB PRIMARY KEY, kind TEXT, revision INTEGER) WITHOUT ROWID;
    CREATE TABLE leases (id TEXT PRIMARY KEY, is_alive INTEGER) WITHOUT ROWID;
"""
NAMED_MAX: Final = 5
"""A summary lists at most this many keys of each kind by name."""
DEADLINE_SLACK_S: Final = 3.0
"""Deadlines this close count as equal, because they come from different clocks, and a backup's time is exact
only to a second."""
BATCH_KEYS: Final = CHANGES_MAX
BATCH_BYTES: Final = 1 << 20

WRITES: Final = ("create", "overwrite", "delete")


class Choices(NamedTuple):
    prefix: bytes
    only_missing: bool
    delete_new: bool
    rate: float | None
    """The most MB/s at which keys are written. None means no limit."""
    is_etcd: bool = False
    database: int | None = None
    """The number of a Redis database."""

    @property
    def space(self) -> str:
        return "etcd" if self.is_etcd else "http" if self.database is None else f"redis{self.database}"

    @property
    def stored_prefix(self) -> bytes:
        """The prefix of the stored records that must be read. For Redis it covers the whole database, whose
        records are not sorted by key name."""
        if self.database is not None:
            return prefix_of(self.database)
        return ETCD_KEYS + self.prefix if self.is_etcd else self.prefix

    @property
    def queue_prefixes(self) -> tuple[bytes, ...]:
        """The prefix of the summaries of the queues whose names begin with `prefix`. Only the HTTP API has
        queues."""
        return (SUMMARIES + queue_tag(self.prefix)[1:-1],) if self.space == "http" else ()


@contextmanager
def compared(
    client: Client, source: Source, moment_s: float, choices: Choices, timeout_s: float
) -> Iterator[Reverter]:
    """Compares the cluster with the backup, and writes nothing. `moment_s` is the Unix time of the backup
    by this machine's clock. Raises CheckFailed."""
    with scratch.database(_SCHEMA) as tables:
        reverter = Reverter(client, tables, choices, timeout_s)
        checked(lambda: reverter.compare(source, moment_s))
        yield reverter


class _Live(NamedTuple):
    key: bytes
    digest: bytes
    revision: int
    deadline_s: float | None

    def is_due_like(self, then: Saved) -> bool:
        if self.deadline_s is None or then.deadline_s is None:
            return self.deadline_s == then.deadline_s
        if min(self.deadline_s, then.deadline_s) > TTL_MS_MAX / 1000:
            # Count two extremely distant deadlines as equal. A restore caps the time to live at `TTL_MS_MAX`,
            # so they would never match, and every run would write the key again.
            return True
        return abs(self.deadline_s - then.deadline_s) <= DEADLINE_SLACK_S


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
    """Sets keys back to their state in a backup: call `compare`, then `write`. `tables` must have
    `_SCHEMA`."""

    def __init__(self, client: Client, tables: Connection, choices: Choices, timeout_s: float) -> None:
        self._tables = tables
        self._choices = choices
        self.planned = Tally()
        self.done = Tally()
        self.outliving = Tally()
        """The live keys that stay as they are, because their version in the backup has expired or lost its
        lease."""
        self.queues: dict[bytes, int] = {}
        """The number of items that each queue below the prefix has in the backup. No queue is restored."""
        self._space: Space
        if choices.database is not None:
            self._space = RedisKeys(client, choices.prefix, timeout_s, choices.database, tables)
        elif choices.is_etcd:
            self._space = EtcdKeys(client, choices.prefix, timeout_s)
        else:
            self._space = HttpKeys(client, choices.prefix, timeout_s, self.planned.add)

    def compare(self, source: Source, moment_s: float) -> None:
        """Compares the whole backup with the live keys, and stores the needed writes in the table `plan`.
        Raises Corrupt."""
        keys = self._space.keys_in(self._saved_in(source, moment_s))
        self._tables.executemany("INSERT INTO saved VALUES (?, ?, ?, ?, ?)", keys)
        saved = map(Saved._make, self._tables.execute("SELECT * FROM saved ORDER BY key"))
        self._tables.executemany("INSERT INTO live VALUES (?, ?, ?, ?)", self._scan())
        live = map(_Live._make, self._tables.execute("SELECT * FROM live ORDER BY key"))
        both: Iterator[Saved | _Live] = merge(saved, live, key=lambda each: each.key)
        for key, group in groupby(both, lambda each: each.key):
            found: dict[type, Any] = {type(each): each for each in group}
            then, now = found.get(Saved), found.get(_Live)
            kind = self._kind_of(then, now)
            self.planned.add(kind, key)
            if now is not None and kind in ("expired", "lease_ended"):
                self.outliving.add(kind, key)
            if kind in WRITES:
                self._tables.execute("INSERT INTO plan VALUES (?, ?, ?)", (key, kind, now and now.revision))

    def _scan(self) -> Iterator[_Live]:
        """Yields the live keys. The caller must not pause, because each deadline is computed as the present
        time plus the time to live that the key had when its page arrived."""
        for key, digest, revision, ttl_s in self._space.scan():
            yield _Live(key, digest, revision, None if ttl_s is None else _now_s() + ttl_s)

    def _saved_in(self, source: Source, moment_s: float) -> Iterator[Saved]:
        manifest, prefix, queues = source.manifest, self._choices.stored_prefix, self._choices.queue_prefixes
        for part in (manifest.leases, manifest.records):
            for _ in source.rows_of(part, no_progress):
                pass
        for shard in manifest.shards:
            for rows in source.rows_of(shard, no_progress):
                for key, value, content_type, lease, due_ms, *_ in rows:
                    if key.startswith(queues) and is_queue_key(key):
                        self._note_queue(key, value)
                    if not key.startswith(prefix):
                        continue
                    deadline_s = None if due_ms is None else moment_s + (due_ms - shard.clock_ms) / 1000
                    yield Saved(key, value, content_type, lease and lease.decode(), deadline_s)
        source.finish()

    def _note_queue(self, key: bytes, value: bytes) -> None:
        if (summary := decoded(value, Summary)) is not None and summary.has_items:
            self.queues[name_in(key)] = summary.fresh_count + summary.hold_count + summary.dead_count

    def _kind_of(self, then: Saved | None, now: _Live | None) -> str:
        if then is None:
            return "delete" if self._choices.delete_new else "keep_new"
        if now is not None:
            if now.is_due_like(then) and now.digest == self._space.digest_of(then):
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
        is_alive = self._space.is_alive(lease)
        self._tables.execute("INSERT INTO leases VALUES (?, ?)", (lease, is_alive))
        return is_alive

    def write(self, report: OnEvent) -> None:
        """Carries out the plan. Deletions go first, because they make room in quotas."""
        for kind in reversed(WRITES):
            self._write_all(kind, report)

    def _write_all(self, kind: str, report: OnEvent) -> None:
        pending: list[Write] = []
        size = 0
        query = "SELECT key, revision, value, content_type, lease, deadline_s FROM plan"
        for key, revision, value, content_type, lease, deadline_s in self._tables.execute(
            f"{query} LEFT JOIN saved USING (key) WHERE kind = ?", (kind,)
        ):
            ttl_s = None if deadline_s is None else deadline_s - _now_s()
            if ttl_s is not None and ttl_s <= 0:
                self.done.add("expired", key)
                continue
            pending.append(Write(key, revision, value, content_type, lease, ttl_s))
            size += len(key) + len(value or b"")
            if len(pending) == BATCH_KEYS or size >= BATCH_BYTES:
                self._send(kind, pending, report)
                pending, size = [], 0
        self._send(kind, pending, report)

    def _send(self, kind: str, pending: list[Write], report: OnEvent) -> None:
        def on_sent(byte_count: int) -> None:
            report(Copied(0, byte_count))
            if self._choices.rate is not None:
                time.sleep(byte_count / (self._choices.rate * 1e6))

        outcomes = self._space.write(pending, on_sent)
        report(Copied(outcomes.count("written"), 0))
        for write, outcome in zip(pending, outcomes, strict=True):
            self.done.add(kind if outcome == "written" else outcome, write.key)


def _now_s() -> float:
    return datetime.now(UTC).timestamp()
