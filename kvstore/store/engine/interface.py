"""The interface of the ordered key-value engine under a tablet, implemented by RocksDB and in memory.

A tablet is the database of one replica.

- `write` is atomic and ordered: after a crash, a write is either complete or absent, and if it is complete,
  so are all earlier writes. It is *not* durable; the Raft log replays what a crash has lost.
- `flush` makes all earlier writes durable. The Raft log may be cut only below what a flush has covered.
- `flush`, `checkpoint`, `rewrite` and `warm` block, and may run in a thread beside reads and writes. All
  other methods must be called from one thread.

An engine raises `DiskFull` (nothing was written, and the call may be repeated) or `Fatal`. Among the latter,
`Corrupt` means that stored data is inconsistent, and `DiskFailed` that the files are inaccessible.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from kvstore.errors import Corrupt, DiskFailed
from kvstore.files import Files, explained, join
from kvstore.store.engine.change_index import ChangeIndexes
from kvstore.store.engine.read_pace import ReadPace, ReadTimer

MARKER_FILES: Final = {"rocksdb": "CURRENT", "memory": "tablet"}
"""For each value of `storage.engine`, a file that every flushed tablet of that kind contains."""


class IncompleteCopy(Corrupt):
    """A file of a checkpoint is gone. The checkpoint is useless, but its source may well be intact."""


class TooManyDeleted(Exception):
    """See `Engine.scan`."""


class Engine(Protocol):
    directory: str
    timer: ReadTimer

    @property
    def engines(self) -> Engines:
        """The factory that opened this engine and can read its checkpoints."""
        ...

    def get(self, key: bytes) -> bytes | None: ...

    def get_many(self, keys: list[bytes]) -> Sequence[bytes | None]:
        """Returns the values in the order of `keys`. Cheaper than calling `get` for each."""
        ...

    def is_cached(self, key: bytes) -> bool:
        """Whether `get` would read no file. This reads none either."""
        ...

    def warm(self, keys: list[bytes]) -> Sequence[bytes | None]:
        """Like `get_many`, but any number of threads may call it at once. After `close` it finds nothing."""
        ...

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, skipped_max: int | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the pairs with start <= key < end in key order. The next `write` invalidates the
        iterator.

        An engine may keep deleted records for a while. It raises `TooManyDeleted` where more than
        `skipped_max` of them lie in a row."""
        ...

    def write(self, writes: Mapping[bytes, bytes | None]) -> None:
        """Applies all writes atomically. A value of None deletes the key, which need not exist."""
        ...

    def is_stalled(self) -> bool:
        """Whether `write` would wait for the disk, because earlier writes have piled up."""
        ...

    def write_in_steps(self, writes: Mapping[bytes, bytes | None]) -> Iterator[None]:
        """Like `write`, for very many records. It is a generator that yields now and then while it prepares
        the records, so that the caller can pause. Its last step writes all of them atomically."""
        ...

    def flush(self) -> None: ...

    def read_flushed(self, key: bytes) -> bytes | None:
        """The value that the key would have after a crash, or None if that is not known. It may be newer than
        the last `flush`, because an engine may also flush by itself. Blocks."""
        ...

    def rewrite(self, start: bytes, drops_overwritten: bool = False) -> bytes | None:
        """Removes deleted records from a piece of the files, which begins at the key `start`.
        Returns the start of the next piece, or None after the last. Call `flush` before the first piece.

        With `drops_overwritten` it also removes the old copies of records that were written again."""
        ...

    def deleted_share(self) -> float:
        """The approximate share of the records in the files that only mark a deletion."""
        ...

    def checkpoint(self, directory: str) -> None:
        """Writes a durable, consistent copy that includes all earlier writes. `directory` must not exist, but
        its parent must."""
        ...

    def reload(self) -> Iterator[None]:
        """Reads the files from the disk again, one in each step, because the operating system's cache would
        hide their damage. Only for a tablet that is opened read-only."""
        ...

    def byte_count(self) -> int:
        """The approximate size of the tablet on disk and in write buffers."""
        ...

    def close(self) -> None:
        """Waits for `warm`, and releases files and locks. Writes that were not flushed may be lost."""
        ...


class Engines(Protocol):
    """Opens tablets of one kind, which share memory budgets."""

    kind: str
    """A key of `MARKER_FILES`."""
    change_indexes: ChangeIndexes
    read_pace: ReadPace

    def open(self, directory: str) -> Engine:
        """Opens a tablet, or creates one if `directory` holds no records. Opening deletes the files that the
        tablet does not refer to. Raises Corrupt, and changes nothing, if the directory has records but lacks
        some of the tablet's files."""
        ...

    def open_read_only(self, directory: str) -> Engine:
        """Opens a closed tablet without changing it, and without the shared cache. A damaged table fails only
        the reads that need it."""
        ...

    def open_damaged(self, directory: str, scratch: str, warn: Callable[[str], None]) -> Engine:
        """Like `open_read_only`, but works even if the list of the tablet's files is damaged. It writes only
        to the empty directory `scratch`. It calls `warn` if the records may be outdated."""
        ...

    def read(self, directory: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Looks up keys in a closed tablet without changing it."""
        ...

    def verify(self, directory: str) -> bool:
        """Reads a closed tablet completely and verifies its checksums. Returns False if the tablet is absent
        or was never flushed. Raises: Corrupt if it is damaged, another Fatal if it cannot be read."""
        ...

    def are_buffers_filling(self) -> bool:
        """Whether the write buffers of all tablets are near their budget, so that some should be flushed."""
        ...

    def trim_cache(self, stored_bytes: int) -> None:
        """Shrinks the read caches to what the tablets can need. `stored_bytes` is their total size."""
        ...


def kinds_of(files: Files, directory: str) -> set[str]:
    """Returns the kinds of engine whose marker file is in `directory`. Raises: DiskFailed."""
    try:
        return {kind for kind, name in MARKER_FILES.items() if files.exists(join(directory, name))}
    except OSError as error:
        raise DiskFailed(f"cannot read tablet {explained(error)}") from error
