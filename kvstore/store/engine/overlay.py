"""Keeps writes in memory above a tablet that must not change, so that log entries can be applied to it."""

from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from typing import Any

from sortedcontainers import SortedDict

from kvstore.store.engine.interface import Engine


class Overlay:
    """An `Engine` that cannot be flushed. Its memory grows with the writes."""

    def __init__(self, base: Engine) -> None:
        self._base = base
        self._written: SortedDict[bytes, bytes | None] = SortedDict()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._base, name)

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._written[key] if key in self._written else self._base.get(key)
        return value

    def get_many(self, keys: list[bytes]) -> Sequence[bytes | None]:
        return [self.get(key) for key in keys]

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, skipped_max: int | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        written = self._written
        stored = self._base.scan(start, end, reverse=reverse, skipped_max=skipped_max)
        if not written:
            return stored
        keys = written.irange(start, end, inclusive=(True, False), reverse=reverse)
        newer = ((key, value) for key in keys if (value := written[key]) is not None)
        return merge(newer, (pair for pair in stored if pair[0] not in written), reverse=reverse)

    def write(self, writes: Mapping[bytes, bytes | None]) -> None:
        self._written.update(writes)

    def write_in_steps(self, writes: Mapping[bytes, bytes | None]) -> Iterator[None]:
        yield
        self.write(writes)
