"""The ordered key-value engine under one tablet, and the seam between RocksDB and memory.

An engine keeps bytes under bytes in key order, and knows nothing of what they mean. It promises little:

- `write` is atomic: after a crash all of a write is there or nothing of it, and if one is there, so
  are all earlier ones. It is *not* durable; the Raft log is what brings back what a crash took.
- `flush` makes everything written before the call durable. Only below what a flush covered may the Raft
  log be cut.
- `flush` and `checkpoint` block and may run in a thread beside reads and writes. All else belongs to
  one thread.

An engine reports failure as `DiskFull` (nothing of the write is in, the same call may be repeated) or as
`Fatal`: `Corrupt` only where what it reads contradicts itself, and `DiskFailed` where the system or the disk
keeps it from its files.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Protocol

from kvstore.errors import DiskFailed
from kvstore.files import Files, explained, join

MARKER_FILES: Final = {"rocksdb": "CURRENT", "memory": "tablet"}
"""Kinds of engines, as `storage.engine` names them, each with a file that all its flushed tablets have."""


class Engine(Protocol):
    directory: str

    @property
    def engines(self) -> Engines:
        """What opened it, and can read its checkpoints."""
        ...

    def get(self, key: bytes) -> bytes | None: ...

    def get_many(self, keys: list[bytes]) -> Sequence[bytes | None]:
        """Values in the order of `keys`; cheaper than as many `get`."""
        ...

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Pairs with start <= key < end in key order, descending if `reverse`. The iterator must not be
        used after the next `write`."""
        ...

    def write(self, writes: Mapping[bytes, bytes | None]) -> None:
        """Apply all of it as one step; None removes a key, absent or not."""
        ...

    def flush(self) -> None: ...

    def checkpoint(self, directory: str) -> None:
        """Make `directory` (absent, its parent present) a durable copy of a state between two writes that
        is no older than the call."""
        ...

    def byte_count(self) -> int:
        """About how many bytes the tablet takes on disk and in write buffers."""
        ...

    def close(self) -> None:
        """Release files and locks. What was not flushed may be lost."""
        ...


class Engines(Protocol):
    """Opens tablets of one kind that share memory budgets."""

    kind: str
    """One of `MARKER_FILES`."""

    def open(self, directory: str) -> Engine:
        """Open a tablet, made empty if `directory` is absent or empty."""
        ...

    def read(self, directory: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Look keys up in a tablet that nobody has open, without changing it."""
        ...

    def verify(self, directory: str) -> bool:
        """Read all of a tablet that nobody has open, checksums included, without changing it. False: it is
        absent, or nothing was ever flushed to it.

        Raises: Corrupt, if any of it is damaged; other Fatal, if it can not be read.
        """
        ...

    def are_buffers_filling(self) -> bool:
        """Whether the write buffers of all tablets are near their budget, so that some should be flushed."""
        ...

    def trim_cache(self, stored_bytes: int) -> None:
        """Free the part of the read cache that tablets of so many bytes, all together, cannot need."""
        ...

    def destroy(self, directory: str) -> None:
        """Remove a closed tablet. Absent is fine."""
        ...


def kinds_of(files: Files, directory: str) -> set[str]:
    """Which engines have written the tablet in `directory`; none for one that was never flushed.

    Raises: DiskFailed.
    """
    try:
        return {kind for kind, name in MARKER_FILES.items() if files.exists(join(directory, name))}
    except OSError as error:
        raise DiskFailed(f"cannot read tablet {explained(error)}") from error
