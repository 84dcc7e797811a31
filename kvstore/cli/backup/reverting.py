"""`kvctl backup restore --prefix`: sets the keys of a live cluster back to those of a backup.

It first compares, and stores a plan. Each write of the plan is conditional on the key being as the comparison
saw it. There is no other state: a second run compares again, and finds only what is left to do.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from heapq import merge
from itertools import groupby
from sqlite3 import Connection
from typing import Any, Final, NamedTuple

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.backup import scratch
from kvstore.cli.backup.sources import Source, checked, no_progress
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.global_settings import Settings
from kvstore.cli.keys.item_lines import TTL_MS_MIN
from kvstore.cli.progress import Progress
from kvstore.client import op
from kvstore.client.blocking.client import Client
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.errors import Conflict, KeyNotFound, LeaseNotFound, QuotaExceeded, TooLarge
from kvstore.reserved import RESERVED

_SCHEMA: Final = """
    CREATE TABLE saved (key BLOB PRIMARY KEY, value BLOB, content_type TEXT, lease TEXT, deadline_s REAL);
    CREATE TABLE plan (key BLOB PRIMARY KEY, kind TEXT, revision INTEGER) WITHOUT ROWID;
    CREATE TABLE leases (id TEXT PRIMARY KEY, is_alive INTEGER) WITHOUT ROWID;
"""
NAMED_MAX: Final = 5
"""Keys of each kind that a summary names."""
BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 1 << 20

WRITES: Final = ("create", "overwrite", "delete")
KINDS: Final = {
    "create": "missing now, to be created",
    "overwrite": "changed since, to be overwritten",
    "delete": "created since, to be deleted",
    "same": "the same as then",
    "keep_changed": "changed since, kept because of --only-missing",
    "keep_new": "created since, kept (--delete-new deletes them)",
    "expired": "not restored: their time to live has run out since",
    "lease_ended": "not restored: their lease has ended since",
    "reserved": "not restored: only their own routes or ports write them",
    "raced": "not written: changed since the comparison",
    "too_large": "not restored: above this cluster's limits",
    "over_quota": "not restored: a quota is full",
}
_DONE: Final = {"create": "created", "overwrite": "overwritten", "delete": "deleted"}
_PROTECTED: Final = tuple(prefix for prefix, owner in RESERVED.items() if owner.is_protected)


class Choices(NamedTuple):
    prefix: bytes
    only_missing: bool
    delete_new: bool
    is_confirmed: bool
    rate: float | None
    """In MB/s."""

    def check(self) -> None:
        if self.only_missing and self.delete_new:
            raise click.UsageError("--only-missing and --delete-new exclude each other")
        if not self.prefix and (self.is_confirmed or not sys.stdin.isatty()):
            raise Failure(
                "an empty --prefix means ALL keys of the store, and may come from an unset variable",
                exit_codes.USAGE,
                "name a prefix. To set all keys back, run it in a terminal without --yes",
            )
        for prefix in filter(self.prefix.startswith, _PROTECTED):
            raise Failure(
                f"--prefix cannot write keys below {prefix.decode()}: they {RESERVED[prefix].purpose}",
                exit_codes.USAGE,
                "restore without --prefix into a spare cluster, and copy them from there",
            )


def revert(settings: Settings, source: Source, choices: Choices, timeout_s: float) -> None:
    manifest = source.manifest
    if manifest.missing and choices.delete_new:
        raise click.UsageError(
            "with a partial backup, --delete-new would delete the keys of the missing shards"
        )
    with settings.client(is_long=True) as client, scratch.database(_SCHEMA) as tables:
        cluster = client.fetch("GET", "/v1/cluster", timeout=timeout_s)
        if cluster["id"] != manifest.cluster_id:
            output.warn(
                f"the backup is of another cluster: {manifest.cluster} with the id {manifest.cluster_id}"
            )
        reverter = _Reverter(client, tables, choices, timeout_s)
        checked(lambda: reverter.compare(source))
        planned, done = reverter.planned, reverter.done
        where = f"that begin with {output.printable(choices.prefix)!r}" if choices.prefix else "of the store"
        if not planned.counts:
            raise Failure(
                f"the HTTP API has no keys {where}, neither now nor at {manifest.created}. --prefix does not "
                "cover the keys of the etcd and Redis ports, although backups have them",
                exit_codes.NOT_FOUND,
                "check the prefix and the moment. For keys of those ports, restore without --prefix into a "
                "spare cluster, and copy them from there",
            )
        if not (settings.is_quiet and choices.is_confirmed):
            output.say(
                "\n".join([f"The keys {where}, compared with {manifest.created}:", *planned.lines(KINDS)])
            )
        if not choices.is_confirmed:
            _confirm(sum(planned.counts[kind] for kind in WRITES))
        with Progress("restored", is_quiet=settings.is_quiet) as progress:
            reverter.write(progress)
    if not settings.is_quiet or done.counts.keys() - WRITES:
        output.say(
            "\n".join(["Done:" if done.counts else "There is nothing to write.", *done.lines(KINDS | _DONE)])
        )
    outcomes = done.counts + Counter({kind: n for kind, n in planned.counts.items() if kind not in WRITES})
    facts = {_DONE.get(kind, kind): outcomes[kind] for kind in KINDS}
    settings.show_on_request({"moment": manifest.created, **facts})
    if count := done.counts["raced"]:
        problem = f"{count:,} key(s) changed after the comparison, and were left as they are"
        raise Failure(problem, exit_codes.PRECONDITION_FAILED, "to compare them anew, run it again")
    if count := done.counts["too_large"]:
        problem = f"{count:,} key(s) are too large for this cluster"
        raise Failure(problem, exit_codes.CHECK_FAILED, "raise its `limits`, and run it again")
    if count := done.counts["over_quota"]:
        problem = f"{count:,} key(s) do not fit into a quota"
        raise Failure(
            problem, exit_codes.CHECK_FAILED, "make room or raise it (`kvctl quota ls`), and run it again"
        )


def _confirm(count: int) -> None:
    if count and not sys.stdin.isatty():
        raise Failure(
            f"this would write {count:,} key(s); nothing was changed", exit_codes.USAGE, "repeat with --yes"
        )
    if count and not click.confirm(f"Write {count:,} key(s)?", err=True):
        raise Quiet(exit_codes.FAILURE)


class _Saved(NamedTuple):
    key: bytes
    value: bytes
    content_type: str | None
    lease: str | None
    deadline_s: float | None
    """Unix time."""


class _Tally:
    """The number of keys of each of `KINDS`, and the first few of them."""

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self._named: dict[str, list[bytes]] = {}

    def add(self, kind: str, key: bytes) -> None:
        self.counts[kind] += 1
        if self.counts[kind] <= NAMED_MAX and kind != "same":
            self._named.setdefault(kind, []).append(key)

    def lines(self, words: dict[str, str]) -> Iterator[str]:
        for kind in filter(self.counts.get, words):
            named = [output.printable(key) for key in self._named.get(kind, ())]
            more = ", …" if self.counts[kind] > len(named) else ""
            yield f"{self.counts[kind]:>9,}  {words[kind]}" + (f": {', '.join(named)}{more}" if named else "")


class _Reverter:
    """Call `compare`, then `write`. `tables` must have `_SCHEMA`."""

    def __init__(self, client: Client, tables: Connection, choices: Choices, timeout_s: float) -> None:
        self._client = client
        self._tables = tables
        self._choices = choices
        self._timeout_s = timeout_s
        self.planned = _Tally()
        self.done = _Tally()

    def compare(self, source: Source) -> None:
        """Reads all of the backup. Raises Corrupt."""
        self._tables.executemany("INSERT INTO saved VALUES (?, ?, ?, ?, ?)", self._saved_in(source))
        saved = map(_Saved._make, self._tables.execute("SELECT * FROM saved ORDER BY key"))
        scan = self._client.scan(prefix=self._choices.prefix, with_ttl=True, timeout=self._timeout_s)
        live = (item for item in scan if not item.key.startswith(_PROTECTED))
        both: Iterator[_Saved | Item] = merge(saved, live, key=lambda each: each.key)
        for key, group in groupby(both, lambda each: each.key):
            found: dict[type, Any] = {type(each): each for each in group}
            then, now = found.get(_Saved), found.get(Item)
            kind = self._kind_of(then, now)
            self.planned.add(kind, key)
            if kind in WRITES:
                self._tables.execute("INSERT INTO plan VALUES (?, ?, ?)", (key, kind, now and now.revision))

    def _saved_in(self, source: Source) -> Iterator[_Saved]:
        manifest = source.manifest
        moment_s = datetime.fromisoformat(manifest.created).timestamp()
        for part in (manifest.leases, manifest.records):
            for _ in source.rows_of(part, no_progress):
                pass
        for shard in manifest.shards:
            for rows in source.rows_of(shard, no_progress):
                for key, value, content_type, lease, due_ms, *_ in rows:
                    if not key.startswith(self._choices.prefix):
                        continue
                    if key.startswith(_PROTECTED):
                        self.planned.add("reserved", key)
                        continue
                    deadline_s = None if due_ms is None else moment_s + (due_ms - shard.clock_ms) / 1000
                    yield _Saved(key, value, content_type, lease and lease.decode(), deadline_s)
        source.finish()

    def _kind_of(self, then: _Saved | None, now: Item | None) -> str:
        if then is None:
            return "delete" if self._choices.delete_new else "keep_new"
        if now is not None:
            # Two deadlines count as equal: they are readings of different clocks.
            before = (then.value, then.content_type, then.lease, then.deadline_s is None)
            if before == (now.value, now.content_type, now.lease, now.ttl_s is None):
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

    def write(self, progress: Progress) -> None:
        """Deletions go first, because they make room in quotas."""
        for kind in reversed(WRITES):
            self._write_all(kind, progress)

    def _write_all(self, kind: str, progress: Progress) -> None:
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
                self._send(kind, pending, progress)
                time.sleep(0 if rate is None else size / (rate * 1e6))
                pending, size = [], 0
        self._send(kind, pending, progress)

    def _send(self, planned: str, pending: list[Operation[Any]], progress: Progress) -> None:
        with self._client.batch(check=False, timeout=self._timeout_s) as batch:
            for operation in pending:
                batch.add(operation)
        for operation in pending:
            match error := operation.pending.error:
                case None:
                    kind = planned
                    progress.add(1, operation.bytes_count)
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
