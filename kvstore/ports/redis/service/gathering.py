"""Under load, holds back a node's batches so that they leave in few parcels.

The rules are those by which the node gathers its other writes (decision 13). Batches gather while each turn
of the loop brings more. And while many of the last wave are unanswered, new ones wait until they outnumber
those two to one. A lone caller never waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from kvstore.base.runtime.protocols import Runtime, Timer
from kvstore.node.replication.host import GATHER_S
from kvstore.node.replication.waves import HOLD_S, WRITES_MIN

T = TypeVar("T")

Answered = Callable[[int], None]
"""Takes the number of a wave's batches that have just been answered."""


class Gathering(Generic[T]):
    def __init__(self, runtime: Runtime, send: Callable[[list[T], Answered], None]) -> None:
        self._runtime = runtime
        self._send = send
        self._waiting: list[T] = []
        self._is_looking = False
        self._timer: Timer | None = None
        self._wave = 0
        self._open_count = 0
        self._ends_at = 0.0

    def add(self, batch: T) -> None:
        self._waiting.append(batch)
        if not self._is_looking:
            self._look_soon()

    def _look_soon(self) -> None:
        now = self._runtime.now()
        if (
            self._open_count < WRITES_MIN
            or 2 * self._open_count <= len(self._waiting)
            or now >= self._ends_at
        ):
            self._is_looking = True
            self._runtime.call_soon(self._look, 1, now + GATHER_S)
        elif self._timer is None:
            self._timer = self._runtime.call_later(self._ends_at - now, self._release)

    def _look(self, seen_count: int, until: float) -> None:
        if len(self._waiting) > seen_count and self._runtime.now() < until:
            self._runtime.call_soon(self._look, len(self._waiting), until)
        else:
            self._is_looking = False
            self._release()

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        waiting, self._waiting = self._waiting, []
        wave = self._wave = self._wave + 1
        self._open_count, self._ends_at = len(waiting), self._runtime.now() + HOLD_S

        def on_answered(count: int) -> None:
            if wave == self._wave:
                self._open_count -= count
                if self._waiting and not self._is_looking:
                    self._look_soon()

        self._send(waiting, on_answered)
