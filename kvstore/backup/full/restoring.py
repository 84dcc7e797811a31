"""Restores a backup into a cluster, through the steps of `POST /v1/restore`."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from hashlib import sha256
from itertools import chain, islice
from typing import Any

import msgspec

from kvstore.backup.errors import CheckFailed, Misuse
from kvstore.backup.events import Copied, Notice, OnEvent
from kvstore.backup.full.sources import Source, no_progress
from kvstore.backup.requests import (
    IN_FLIGHT_MAX,
    TTL_MS_MIN,
    cluster_of,
    records,
    redis_records,
    restore_step,
)
from kvstore.client.blocking.driver import Driver
from kvstore.client.item import Item
from kvstore.core.backup.manifest import BackupFile, encode
from kvstore.errors import InvalidArgument
from kvstore.reserved import ELECTIONS, ETCD, LOCKS, QUEUES, REDIS, RESERVED, is_queue_key
from kvstore.rules.access import directory as directories
from kvstore.rules.access.directory import EMPTY, Directory
from kvstore.store.queues.layout import DUES, HOLDS, hold_in

CLOCK_RATE_MAX = 1.1
"""Upper bound on the speed of a shard's replicated clock, relative to this machine's wall clock. Used to
start the restored shards' clocks beyond any value that the old cluster can have reached."""
LARGE_BYTES = 1 << 20
PLAIN_ROW_FIELDS = 5
"""The row of one of etcd's keys is longer."""
USERS_KEY = b"access"
"""Key of the record that holds the users and roles, among the cluster's own records."""
QUOTAS_KEY = b"quotas"
QUOTAS_LEVEL = 3
HOLDS_PER_STEP = 1000


class Restorer:
    """Reads its source once. Raises Corrupt if that is damaged, before the step that opens the store.

    The id of a restore from an archive ends with its moment, so that a later run can name it."""

    def __init__(self, driver: Driver, source: Source, report: OnEvent, is_of_archive: bool = False) -> None:
        self._is_of_archive = is_of_archive
        self._driver = driver
        self._source = source
        self._manifest = source.manifest
        self._report = report

    def run(self, stored: Iterable[Item], rate: float | None, preview: Iterable[bytes] = ()) -> None:
        """Restores the backup, at no more than `rate` MB/s. If this backup was restored here before, only
        checks that `stored`, the cluster's current keys, still match it. `preview` is a second reading of
        the backup's keys, which is begun only if the cluster may be too old for them.

        Raises AccessRefused, before any change, if the backup's users cannot be merged with the cluster's."""
        leases = list(filter(None, self._source.rows_of(self._manifest.leases, no_progress)))
        backup_records = list(self._rows(self._manifest.records))
        self._check_level(dict(backup_records), preview)
        own, in_backup = _users(chain.from_iterable(records(self._driver))), _users(backup_records)
        merged = own.merged(in_backup)
        begun = self._begin()
        if begun["state"] == "open":
            if merged != own or not self._holds_same_keys(stored, leases):
                raise Misuse(
                    "this backup was restored here before, and the store has changed since: "
                    "nothing was restored",
                    "restore it into a new cluster, or empty this one first",
                )
            self._report(
                Notice("this backup was restored before, and the store still matches it: nothing was changed")
            )
            return
        if begun["state"] == "filling":
            if own not in (EMPTY, merged) and not begun.get("merges_users"):
                raise CheckFailed(
                    "this cluster has users or roles, and its release would drop those of the backup; "
                    "the store stays closed",
                    "upgrade the nodes and restore again, or restore into a cluster without users and roles; "
                    "`kvctl backup restore --abort` opens this one",
                )
            self._fill(begun["id"], leases, rate)
        else:
            self._summary_of_keys(leases)
        self._driver.call(restore_step("end", id=begun["id"], rows=backup_records), None)
        kept = [f"user {name}" for name in own.users if own.users[name] != in_backup.users.get(name)]
        kept += [f"role {name}" for name in own.roles if name not in in_backup.roles]
        if kept:
            self._report(Notice(f"this cluster also keeps its own {', '.join(kept)}"))

    def _check_level(self, backup_records: dict[bytes, bytes], preview: Iterable[bytes]) -> None:
        own = self._level()
        if backup_records.get(QUOTAS_KEY, b"{}") != b"{}":
            what, level = "has quotas, which need", QUOTAS_LEVEL
        elif own < RESERVED[QUEUES].level and any(map(is_queue_key, preview)):
            what, level = "has queues, which need", RESERVED[QUEUES].level
        elif self._manifest.format > 1:
            what, level = (
                "is of a cluster that uses the etcd or Redis port, which needs",
                RESERVED[ETCD].level,
            )
        else:
            return
        if own < level:
            raise CheckFailed(
                f"the backup {what} feature level {level}",
                "upgrade the nodes, run `kvctl cluster upgrade`, and restore again",
            )

    def _level(self) -> int:
        return int(cluster_of(self._driver).get("feature_level", 0))

    def _begin(self) -> Any:
        manifest, now = self._manifest, datetime.now(UTC)
        backup_id = sha256(encode(manifest)).digest()[:16] + manifest.created.encode() * self._is_of_archive
        highest = max(part.revision for part in manifest.shards)
        # Revisions must not go back, and the old cluster may have issued more after the backup. So start at
        # 2**20 times the Unix time in seconds, which no cluster can have reached.
        revision = max(highest + 1, int(now.timestamp()) << 20)
        age_s = max(1.0, (now - datetime.fromisoformat(manifest.created)).total_seconds())
        clock_ms = max(part.clock_ms for part in manifest.shards) + int(age_s * 1000 * CLOCK_RATE_MAX)
        step = restore_step("begin", id=backup_id, revision=revision, clock_ms=clock_ms)
        try:
            return self._driver.call(step, None)
        except InvalidArgument as error:
            other = bytes.fromhex(error.fields.get("restore") or "")[16:]
            if moment := re.match(rb"[0-9-]{10}T[0-9:.]{12}Z", other):
                raise Misuse(
                    "a restore of another moment of an archive is under way, or was interrupted",
                    f"to resume it, give --at {moment[0].decode()} and its archive; or end it with --abort",
                ) from error
            raise

    def _fill(self, restore_id: bytes, leases: list[list[Any]], rate: float | None) -> None:
        def send(step: str, rows: list[Any]) -> None:
            self._driver.call(restore_step(step, id=restore_id, rows=rows), None)

        def on_block(row_count: int, byte_count: int) -> None:
            self._report(Copied(row_count, byte_count))
            if rate is not None:
                time.sleep(byte_count / (rate * 1e6))

        for rows in leases:
            send("leases", rows)
        holds: list[list[Any]] = []
        with ThreadPoolExecutor(IN_FLIGHT_MAX, "kvctl-restore") as threads:
            sent = deque[Future[None]]()
            for part in self._manifest.shards:
                for block in self._source.rows_of(part, on_block):
                    holds += ([*row[:2], part.clock_ms] for row in block if hold_in(*row[:2]))
                    others = [row for row in block if not _has_deadline_of_queue(row[0])]
                    for step, rows in _steps(others, part.clock_ms, self._manifest.format):
                        if len(sent) == IN_FLIGHT_MAX:
                            sent.popleft().result()
                        sent.append(threads.submit(send, step, rows))
            for each in sent:
                each.result()
        self._source.finish()
        # Send the leases again, so that their TTLs count from the end of the restore.
        for rows in leases:
            send("leases", rows)
        for first in range(0, len(holds), HOLDS_PER_STEP):
            send("holds", holds[first : first + HOLDS_PER_STEP])

    def _holds_same_keys(self, stored: Iterable[Item], leases: list[list[Any]]) -> bool:
        """Whether `stored`, the cluster's keys, are the backup's keys with the same values and content types.
        Locks, elections and holds are ignored, and so are keys of the backup whose lease is not in it."""
        count, digest = self._summary_of_keys(leases)
        found = (
            [item.key, item.value, item.content_type]
            for item in stored
            if not item.key.startswith((LOCKS, ELECTIONS)) and not _has_deadline_of_queue(item.key)
        )
        of_redis = redis_records(self._driver) if self._manifest.format > 1 else ()
        return (count, digest) == _summary(islice(chain(found, of_redis), count + 1))

    def _summary_of_keys(self, leases: list[list[Any]]) -> tuple[int, int]:
        """Reads the rest of the backup, and returns the `_summary` of the keys that a restore writes."""
        ids = {None, *(row[0] for row in chain.from_iterable(leases))}
        rows = (row for part in self._manifest.shards for row in self._rows(part))
        summary = _summary(row[:3] for row in rows if row[3] in ids and not _has_deadline_of_queue(row[0]))
        self._source.finish()
        return summary

    def _rows(self, part: BackupFile) -> Iterator[list[Any]]:
        return chain.from_iterable(self._source.rows_of(part, no_progress))


def _has_deadline_of_queue(key: bytes) -> bool:
    """The step `holds` writes these keys anew, by the new cluster's clock."""
    return key.startswith((HOLDS, DUES)) and is_queue_key(key)


def _users(rows: Iterable[list[Any]]) -> Directory:
    record = dict(rows).get(USERS_KEY)
    try:
        return EMPTY if record is None else directories.decode(record)
    except (ValueError, TypeError, msgspec.DecodeError) as error:
        raise CheckFailed(f"the record of users and roles is damaged: {error}") from error


def _summary(rows: Iterable[list[Any]]) -> tuple[int, int]:
    """Counts and hashes the rows regardless of their order: a backup is sorted by shard, a scan by key."""
    count = digest = 0
    for row in rows:
        count += 1
        digest += int.from_bytes(sha256(msgspec.msgpack.encode(row)).digest(), "big")
    return count, digest


def _steps(block: list[Any], clock_ms: int, backup_format: int) -> Iterator[tuple[str, list[Any]]]:
    """Yields the name and the rows of each request that restores the block."""
    if backup_format > 1:
        for rows in _slices([row for row in block if row[0].startswith(REDIS)]):
            yield "redis", [[key, value, due and max(1, due - clock_ms)] for key, value, _, _, due in rows]
        block = [row for row in block if not row[0].startswith(REDIS)]
    for rows in _slices([row for row in block if len(row) <= PLAIN_ROW_FIELDS]):
        yield "keys", [_with_ttl(row, clock_ms) for row in rows]
    for rows in _slices([row for row in block if len(row) > PLAIN_ROW_FIELDS]):
        yield "etcd", [[key, value, lease, *numbers] for key, value, _, lease, _, *numbers in rows]


def _slices(rows: list[Any]) -> Iterator[list[Any]]:
    """Splits rows into requests. A large value is sent alone, so that no request exceeds the size limit."""
    small = [row for row in rows if len(row[1]) < LARGE_BYTES]
    if small:
        yield small
    for row in rows:
        if len(row[1]) >= LARGE_BYTES:
            yield [row]


def _with_ttl(row: list[Any], clock_ms: int) -> list[Any]:
    """Replaces the row's expiry time with its remaining time to live. The expiry time and `clock_ms`, the
    time of the backup, are both readings of the shard's own clock."""
    *rest, due_ms = row
    return [*rest, None if due_ms is None else max(TTL_MS_MIN, due_ms - clock_ms)]
