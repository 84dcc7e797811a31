"""Splits the items of a request by shard, and merges the shards' results back into the request's order."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, TypeVar

from kvstore.types import ShardId

T = TypeVar("T")


class Scatter(Generic[T]):
    """Calls `done` with the results of all items, once the last of them has been delivered. An item is known
    by its position in the request. Errors are delivered as results."""

    __slots__ = ("_done", "_results", "missing", "parts")

    def __init__(self, shards: Sequence[ShardId], done: Callable[[list[T]], None]) -> None:
        """`shards` has the shard of each item."""
        self.parts: dict[ShardId, list[int]] = {}
        """The positions of each shard's items, in ascending order."""
        for position, shard in enumerate(shards):
            self.parts.setdefault(shard, []).append(position)
        self.missing = len(shards)
        """The number of results that have not been delivered yet."""
        self._results: list[Any] = [None] * len(shards)
        self._done = done

    def start(self, send: Callable[[ShardId, list[int]], None]) -> None:
        """Calls `send` for each part. It must `deliver` each position exactly once, at once or later."""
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
