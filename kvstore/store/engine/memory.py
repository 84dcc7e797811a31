"""An engine in a sorted dict, for the simulator, tests and throw-away clusters.

Each flush rewrites the single file `tablet`. So a crash loses exactly the writes that were not flushed, as
with RocksDB when its write-ahead log is off. The file holds 8 bytes of magic and format, the big-endian
CRC32C of the rest, and the msgpack array `[key, value, key, value, ...]` in key order.
"""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain

import msgspec
from sortedcontainers import SortedDict

from kvstore.base.checksums import crc32c
from kvstore.errors import Corrupt, DiskFailed, DiskFull
from kvstore.files import Files, explained, is_full, join, read_atomic
from kvstore.store.engine.change_index import ChangeIndexes
from kvstore.store.engine.interface import MARKER_FILES
from kvstore.store.engine.read_pace import ReadPace, ReadTimer

MAGIC = b"KVTABLE1"
FILE = MARKER_FILES["memory"]


class MemoryEngine:
    def __init__(self, engines: MemoryEngines, files: Files, directory: str) -> None:
        self.engines = engines
        self.directory = directory
        self.timer = ReadTimer(engines.read_pace)
        self._files = files
        self._pairs: SortedDict[bytes, bytes] = SortedDict(load(files, directory))
        self._bytes = sum(len(key) + len(value) for key, value in self._pairs.items())
        # Held while `_pairs` changes or is copied: flush and checkpoint may run in another thread.
        self._changing = threading.Lock()

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._pairs.get(key)
        return value

    def get_many(self, keys: list[bytes]) -> Sequence[bytes | None]:
        return [self._pairs.get(key) for key in keys]

    def is_cached(self, key: bytes) -> bool:
        return True

    def warm(self, keys: list[bytes]) -> Sequence[bytes | None]:
        return [self._pairs.get(key) for key in keys]

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, skipped_max: int | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        if start >= end:
            return
        pairs = self._pairs
        for key in pairs.irange(start, end, inclusive=(True, False), reverse=reverse):
            yield key, pairs[key]

    def write(self, writes: Mapping[bytes, bytes | None]) -> None:
        pairs = self._pairs
        grown = 0
        with self._changing:
            for key, value in writes.items():
                old = pairs.get(key)
                if value is not None:
                    pairs[key] = value
                    grown += len(value) - len(old) if old is not None else len(key) + len(value)
                elif old is not None:
                    del pairs[key]
                    grown -= len(key) + len(old)
        self._bytes += grown

    def is_stalled(self) -> bool:
        return False

    def write_in_steps(self, writes: Mapping[bytes, bytes | None]) -> Iterator[None]:
        yield
        self.write(writes)

    def flush(self) -> None:
        self._save(self.directory)

    def read_flushed(self, key: bytes) -> bytes | None:
        """Always None: this engine never flushes by itself."""
        return None

    def rewrite(self, start: bytes, drops_overwritten: bool = False) -> bytes | None:
        """Does nothing, because each flush rewrites the whole file."""
        return None

    def deleted_share(self) -> float:
        return 0.0

    def checkpoint(self, directory: str) -> None:
        self._save(directory)

    def _save(self, directory: str) -> None:
        with self._changing:
            pairs = list(self._pairs.items())
        body = msgspec.msgpack.encode(list(chain.from_iterable(pairs)))
        try:
            self._files.mkdirs(directory)
            self._files.write_atomic(join(directory, FILE), MAGIC + crc32c(body).to_bytes(4, "big") + body)
        except OSError as error:
            if is_full(error):
                raise DiskFull(f"no space for tablet {directory}") from error
            raise DiskFailed(f"cannot write tablet {explained(error)}") from error

    def reload(self) -> Iterator[None]:
        """Does nothing, because opening the tablet has read its only file."""
        return iter(())

    def byte_count(self) -> int:
        return self._bytes

    def close(self) -> None:
        self._pairs = SortedDict()


def load(files: Files, directory: str) -> dict[bytes, bytes]:
    """Reads the database in `directory`; empty if it has no file. Raises: Corrupt, DiskFailed."""
    path = join(directory, FILE)
    try:
        if not files.exists(path):
            return {}
        content = read_atomic(files, path)
    except OSError as error:
        raise DiskFailed(f"cannot read tablet {explained(error)}") from error
    head = len(MAGIC) + 4
    body = content[head:]
    if content[: len(MAGIC)] != MAGIC or int.from_bytes(content[len(MAGIC) : head], "big") != (crc32c(body)):
        raise Corrupt(f"{path} is damaged or of another format")
    flat = msgspec.msgpack.decode(body, type=list[bytes])
    return dict(zip(flat[::2], flat[1::2], strict=True))


class MemoryEngines:
    kind = "memory"

    def __init__(self, files: Files) -> None:
        self._files = files
        self.change_indexes = ChangeIndexes()
        self.read_pace = ReadPace()

    def open(self, directory: str) -> MemoryEngine:
        return MemoryEngine(self, self._files, directory)

    def open_read_only(self, directory: str) -> MemoryEngine:
        return MemoryEngine(self, self._files, directory)

    def open_damaged(self, directory: str, scratch: str, warn: Callable[[str], None]) -> MemoryEngine:
        return self.open_read_only(directory)

    def read(self, directory: str, keys: Sequence[bytes]) -> list[bytes | None]:
        pairs = load(self._files, directory)
        return [pairs.get(key) for key in keys]

    def verify(self, directory: str) -> bool:
        return bool(load(self._files, directory))

    def are_buffers_filling(self) -> bool:
        return False

    def trim_cache(self, stored_bytes: int) -> None:
        self.change_indexes.clear()
