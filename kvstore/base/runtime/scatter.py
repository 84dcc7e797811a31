"""Splits the items of a request by shard, and merges the shards' results back into the request's order."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from kvstore.types import ShardId


class Scatter[T]:
    """Collects one result per item of a request, and calls `done` with all of them once the last has been
    delivered. An item is identified by its position in the request. An error is delivered like any result."""

    __slots__ = ("_done", "_results", "missing", "parts")

    def __init__(self, shards: Sequence[ShardId], done: Callable[[list[T]], None]) -> None:
        """Group the items by shard. `shards[i]` is the shard of the item at position i."""
        self.parts: dict[ShardId, list[int]] = {}
        """The positions of each shard's items, in ascending order."""
        for position, shard in enumerate(shards):
            self.parts.setdefault(shard, []).append(position)
        self.missing = len(shards)
        """The number of results that have not been delivered yet."""
        self._results: list[Any] = [None] * len(shards)
        self._done = done

    def start(self, send: Callable[[ShardId, list[int]], None]) -> None:
        """Calls `send(shard, positions)` for each shard. `send` must see to it that `deliver` is called, now
        or later, exactly once for each of the positions."""
        if not self.parts:
            self._done([])
        for shard, positions in self.parts.items():
            send(shard, positions)

    def deliver(self, positions: Sequence[int], results: Iterable[T]) -> None:
        for position, result in zip(positions, results, strict=True):
            self._results[position] = result
        self.missing -= len(positions)
        if positions and not self.missing:
            self._done(self._results)
