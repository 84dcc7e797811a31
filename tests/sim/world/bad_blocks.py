"""Tablets in memory in which single records go bad. Unlike on RocksDB, a seed with them replays exactly.

A flaw is a mark in a stored value, so flushes, checkpoints and snapshots carry it as they would a real one.
"""

from collections.abc import Iterator
from typing import Any

from kvstore.errors import Corrupt
from kvstore.node.replication.replica import Replica
from kvstore.store.engine.memory import MemoryEngine, MemoryEngines
from kvstore.store.format import keys

RIGHT = b"<right>"
WRONG = b"<wrong>"
"""Another value with a valid checksum."""
DAMAGED = b"<noise>"
"""Every read of the record fails, as in a block with a wrong checksum."""


class BlockEngine(MemoryEngine):
    def get(self, key: bytes) -> bytes | None:
        return self._checked(super().get(key))

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def scan(self, start: bytes, end: bytes, **how: Any) -> Iterator[tuple[bytes, bytes]]:
        return ((key, self._checked(value)) for key, value in super().scan(start, end, **how))

    def _checked(self, record: bytes | None) -> Any:
        if record and record.endswith(DAMAGED):
            raise Corrupt(f"cannot read tablet {self.directory}: a block has a wrong checksum")
        return record


class BlockEngines(MemoryEngines):
    def open(self, directory: str) -> BlockEngine:
        return BlockEngine(self, self._files, directory)

    open_read_only = open

    def verify(self, directory: str) -> bool:
        return bool(list(self.open(directory).scan(b"", b"\xff")))


def mark_of(replica: Replica, key: str) -> bytes:
    """What has become of a key that was written as `RIGHT`. Empty if the replica lacks it."""
    return _head(replica, key)[-len(RIGHT) :]


def set_mark(replica: Replica, key: str, mark: bytes) -> None:
    engine = replica.machine.engine
    engine.write({keys.HEAD + key.encode(): _head(replica, key)[: -len(mark)] + mark})
    engine.flush()
    replica.machine.clear_caches()


def _head(replica: Replica, key: str) -> bytes:
    return MemoryEngine.get(replica.machine.engine, keys.HEAD + key.encode()) or b""
