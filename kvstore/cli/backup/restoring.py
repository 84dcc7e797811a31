"""Fills a cluster from a backup that has been verified. The node's side is in `ports/http/restore.py`."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import UTC, datetime
from hashlib import sha256
from itertools import chain, islice
from pathlib import Path
from typing import Any

import msgspec

from kvstore.access import directory as directories
from kvstore.access.directory import EMPTY, Directory
from kvstore.backup.manifest import Manifest, Part, encode
from kvstore.cli import exit_codes
from kvstore.cli.backup import files as backup_files
from kvstore.cli.backup.requests import SENT_MAX, records, restore_step
from kvstore.cli.failures import Failure
from kvstore.cli.keys.item_lines import TTL_MS_MIN
from kvstore.cli.progress import Progress
from kvstore.client.blocking.driver import Driver
from kvstore.client.coordination import ELECTIONS, LOCKS
from kvstore.client.item import Item

CLOCK_RATE_MAX = 1.1
"""Of a shard clock, against the wall clock here."""
LARGE_BYTES = 1 << 20
USERS_KEY = b"access"
"""The key of users and roles among the records of the meta shard."""


class Restorer:
    def __init__(self, driver: Driver, directory: Path, whole: Manifest, progress: Progress) -> None:
        self._driver = driver
        self._directory = directory
        self._whole = whole
        self._progress = progress

    def run(self, stored: Iterable[Item], rate: float | None) -> None:
        """`stored` are the cluster's keys. They are read only if this backup was restored there before.

        Raises: AccessRefused, before anything is changed, if the users of the two cannot be merged."""
        backup_records = list(self._rows(self._whole.records))
        own, in_backup = _users(chain.from_iterable(records(self._driver))), _users(backup_records)
        merged = own.merged(in_backup)
        begun = self._begin()
        if begun["state"] == "open":
            if merged != own or not self._holds_same_keys(stored):
                raise Failure(
                    "this backup was restored here before, and the store has changed since: "
                    "nothing was restored",
                    exit_codes.USAGE,
                    "restore it into a new cluster, or empty this one first",
                )
            self._progress.say(
                "kvctl: this backup was restored before, and all is there: nothing was changed"
            )
            return
        if begun["state"] == "filling":
            if own not in (EMPTY, merged) and not begun.get("merges_users"):
                raise Failure(
                    "this cluster has users or roles, and its release would drop those of the backup; "
                    "the store stays closed",
                    exit_codes.CHECK_FAILED,
                    "upgrade the nodes and restore again, or restore into a cluster without users and roles; "
                    "`kvctl backup restore --abort` opens this one",
                )
            self._fill(begun["id"], rate)
        self._driver.call(restore_step("end", id=begun["id"], rows=backup_records), None)
        kept = [f"user {name}" for name in own.users if own.users[name] != in_backup.users.get(name)]
        kept += [f"role {name}" for name in own.roles if name not in in_backup.roles]
        if kept:
            self._progress.say(f"kvctl: this cluster also keeps its own {', '.join(kept)}")

    def _begin(self) -> Any:
        whole, now = self._whole, datetime.now(UTC)
        backup_id = sha256(encode(whole)).digest()[:16]
        highest = max(part.revision for part in whole.shards)
        # No store writes so often that it has come so far, even since the backup.
        revision = max(highest + 1, int(now.timestamp()) << 20)
        age_s = max(1.0, (now - datetime.fromisoformat(whole.created)).total_seconds())
        clock_ms = max(part.clock_ms for part in whole.shards) + int(age_s * 1000 * CLOCK_RATE_MAX)
        step = restore_step("begin", id=backup_id, revision=revision, clock_ms=clock_ms)
        return self._driver.call(step, None)

    def _fill(self, restore_id: bytes, rate: float | None) -> None:
        leases = [rows for rows in backup_files.rows_of(self._directory, self._whole.leases, _unseen) if rows]

        def send(step: str, rows: list[Any]) -> None:
            self._driver.call(restore_step(step, id=restore_id, rows=rows), None)

        def on_block(row_count: int, byte_count: int) -> None:
            self._progress.add(row_count, byte_count)
            if rate is not None:
                time.sleep(byte_count / (rate * 1e6))

        for rows in leases:
            send("leases", rows)
        with ThreadPoolExecutor(SENT_MAX, "kvctl-restore") as threads:
            sent = deque[Future[None]]()
            for part in self._whole.shards:
                for block in backup_files.rows_of(self._directory, part, on_block):
                    for rows in _slices(block):
                        if len(sent) == SENT_MAX:
                            sent.popleft().result()
                        filled = [_with_ttl(row, part.clock_ms) for row in rows]
                        sent.append(threads.submit(send, "keys", filled))
            for each in sent:
                each.result()
        # Their time begins when the store opens.
        for rows in leases:
            send("leases", rows)

    def _holds_same_keys(self, stored: Iterable[Item]) -> bool:
        """Keys whose lease is not in the backup were left out by the restore."""
        leases = {None, *(row[0] for row in self._rows(self._whole.leases))}
        wanted = (row[:3] for part in self._whole.shards for row in self._rows(part) if row[3] in leases)
        found = (
            [item.key, item.value, item.content_type]
            for item in stored
            if not item.key.startswith((LOCKS, ELECTIONS))
        )
        return _digest(wanted) == _digest(islice(found, self._whole.keys + 1))

    def _rows(self, part: Part) -> Iterator[list[Any]]:
        return chain.from_iterable(backup_files.rows_of(self._directory, part, _unseen))


def _unseen(row_count: int, byte_count: int) -> None:
    """Only keys count as progress."""


def _users(rows: Iterable[list[Any]]) -> Directory:
    record = dict(rows).get(USERS_KEY)
    try:
        return EMPTY if record is None else directories.decode(record)
    except (ValueError, TypeError, msgspec.DecodeError) as error:
        raise Failure(
            f"the record of users and roles is damaged: {error}", exit_codes.CHECK_FAILED
        ) from error


def _digest(rows: Iterable[list[Any]]) -> int:
    """It does not depend on the order: a backup has the keys shard by shard."""
    return sum(int.from_bytes(sha256(msgspec.msgpack.encode(row)).digest(), "big") for row in rows)


def _slices(rows: list[Any]) -> Iterator[list[Any]]:
    """A large value goes alone: with others it may be more than one request can hold."""
    small = [row for row in rows if len(row[1]) < LARGE_BYTES]
    if small:
        yield small
    for row in rows:
        if len(row[1]) >= LARGE_BYTES:
            yield [row]


def _with_ttl(row: list[Any], clock_ms: int) -> list[Any]:
    """What a key had yet to live, in place of the clock at which it was due."""
    *rest, due_ms = row
    return [*rest, None if due_ms is None else max(TTL_MS_MIN, due_ms - clock_ms)]
