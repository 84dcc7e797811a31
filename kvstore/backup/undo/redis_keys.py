"""Reads and writes the keys of a Redis database for an undo. It implements `space.Space`.

Keys are compared and written in their stored form (`ports/redis/engine/layout.py`), ignoring the internal ids
of collections. So every type is restored exactly, even a stream with its groups and pending entries.
"""

import secrets
import time
from collections.abc import Iterator
from functools import partial
from hashlib import sha256
from sqlite3 import Connection, Cursor
from typing import Final

from msgspec.structs import replace

from kvstore.backup.requests import present_records
from kvstore.backup.undo.space import Found, OnSent, Saved, Write, send_changes
from kvstore.backup_format.undo import MEMBERS_MAX, STAGE, TTL_MS_MAX, Outcome, RedisChange
from kvstore.client.blocking.client import Client
from kvstore.ports.redis.engine import layout
from kvstore.store.redis.space import FLUSHING, MEMBERS, prefix_of

PART_BYTES: Final = 256 << 10


class RedisKeys:
    def __init__(
        self, client: Client, prefix: bytes, timeout_s: float, database: int, tables: Connection
    ) -> None:
        self._client = client
        self._prefix = prefix
        self._timeout_s = timeout_s
        self._database = database
        self._then = _Records(tables, "records_then", prefix_of(database))
        self._now = _Records(tables, "records_now", prefix_of(database))

    def keys_in(self, records: Iterator[Saved]) -> Iterator[Saved]:
        for record in records:
            self._then.add(record.key, record.value, record.deadline_s)
        for name, value, deadline_s in self._then.keys(self._prefix):
            yield Saved(name, value, None, None, deadline_s)

    def digest_of(self, key: Saved) -> bytes:
        return self._then.digest_of(key.value)

    def scan(self) -> Iterator[Found]:
        revision = 0
        for page in present_records(self._client._driver, prefix_of(self._database), self._timeout_s):
            revision = page.revision
            for row in page.rows:
                due_s = None if row.due_ms is None else page.clock_origin_s + row.due_ms / 1000
                self._now.add(row.key, row.value or b"", due_s)
        for name, value, due_s in self._now.keys(self._prefix):
            digest = self._now.digest_of(value)
            ttl_s = None if due_s is None else due_s - time.monotonic()
            if ttl_s is None or ttl_s > 0:
                yield Found(name, digest, revision, ttl_s)

    def is_alive(self, lease: str) -> bool:
        """Redis has no leases."""
        return False

    def write(self, writes: list[Write], on_sent: OnSent) -> list[Outcome]:
        route, began_s = f"/v1/redis/{self._database}/undo", time.monotonic()
        send = partial(send_changes, self._client, route, timeout_s=self._timeout_s, on_sent=on_sent)
        outcomes: list[Outcome] = []
        small: list[RedisChange] = []
        byte_count = 0
        for write in writes:
            changes = self._changes_of(write, began_s)
            first = next(changes)
            if first.stage or byte_count >= PART_BYTES:
                outcomes += send(small)
                small, byte_count = [], 0
            if first.stage:
                sent = (send([each])[0] for part in ([first], changes) for each in part)
                outcomes.append(next((each for each in sent if each != "written"), "written"))
                if outcomes[-1] != "written":
                    send([RedisChange(write.key, stage=first.stage)])
            else:
                small.append(first)
                byte_count += len(first.value or b"") + sum(len(key) + len(it) for key, it in first.members)
        return outcomes + send(small)

    def _changes_of(self, write: Write, began_s: float) -> Iterator[RedisChange]:
        """Yields the changes that carry out `write`: normally one, but several if a large collection must be
        sent in parts. `write.ttl_s` counts from the time `began_s`."""
        change, byte_count = RedisChange(write.key, write.revision or 0), 0
        for key, value in self._then.members_of(write.value) if write.value else ():
            size = len(key) + len(value)
            if len(change.members) == MEMBERS_MAX or (change.members and byte_count + size > PART_BYTES):
                change = replace(change, stage=change.stage or secrets.token_hex(8).encode())
                yield change
                change, byte_count = replace(change, members=[], part=change.part + 1), 0
            change.members.append([key, value])
            byte_count += size
        if write.ttl_s is not None:
            left_ms = round((began_s + write.ttl_s - time.monotonic()) * 1000)
            change = replace(change, ttl_ms=min(max(1, left_ms), TTL_MS_MAX))
        yield replace(change, value=write.value)


class _Records:
    """The records of a database at one moment, in a table on disk."""

    def __init__(self, tables: Connection, table: str, base: bytes) -> None:
        self._tables = tables
        self._table = table
        self._base = base
        self._execute("CREATE TABLE {} (key BLOB PRIMARY KEY, value BLOB, deadline_s REAL)")

    def add(self, stored_key: bytes, value: bytes, deadline_s: float | None) -> None:
        self._execute(
            "INSERT INTO {} VALUES (?, ?, ?)", stored_key.removeprefix(self._base), value, deadline_s
        )

    def keys(self, prefix: bytes) -> Iterator[tuple[bytes, bytes, float | None]]:
        """Yields the name, value and deadline of each key. Records that only await deletion in the background
        are left out: the keys of a flushed database, and the records of a stream's destroyed groups."""
        if any(self._below(FLUSHING)):
            return
        for marker, _, _ in self._below(layout.DROPPED):
            for start in (kind + marker[1:] for kind in MEMBERS):
                self._execute("DELETE FROM {} WHERE key >= ? AND key < ?", start, layout.end_of(start))
        for key, value, deadline_s in self._below(layout.KEYS):
            if (name := layout.name_of(key)).startswith(prefix) and not name.startswith(STAGE):
                yield name, value, deadline_s

    def members_of(self, value: bytes) -> Iterator[tuple[bytes, bytes]]:
        for kind in () if value[0] == layout.Kind.STRING else MEMBERS:
            for key, member, _ in self._below(kind + value[1 : 1 + layout.ID_BYTES]):
                yield layout.without_id(key), member

    def digest_of(self, value: bytes) -> bytes:
        own = value if value[0] == layout.Kind.STRING else layout.without_id(value)
        digest = sha256(b"%d %b" % (len(own), own))
        for key, member in self.members_of(value):
            digest.update(b"%d %d %b%b" % (len(key), len(member), key, member))
        return digest.digest()

    def _below(self, start: bytes) -> Iterator[tuple[bytes, bytes, float | None]]:
        return self._execute(
            "SELECT * FROM {} WHERE key >= ? AND key < ? ORDER BY key", start, layout.end_of(start)
        )

    def _execute(self, query: str, *values: object) -> Cursor:
        return self._tables.execute(query.format(self._table), values)
