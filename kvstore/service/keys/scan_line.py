"""Bounds the memory of a crowd of scans: each holds the rows of some shards while it waits for the others."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import ReadTimeout

RUNNING_MAX: Final = 128


class ScanLine:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._running_count = 0
        self._waiting: OrderedDict[Promise[None], None] = OrderedDict()

    async def enter(self, deadline: float) -> None:
        """Wait for a place, which the caller must `leave`. Raises: ReadTimeout."""
        if self._running_count < RUNNING_MAX:
            self._running_count += 1
            return
        self._waiting[turn := Promise[None]()] = None
        self._runtime.call_later(max(0.0, deadline - self._runtime.now()), self._expire, turn)
        await turn

    def leave(self) -> None:
        if self._waiting:
            self._runtime.call_soon(self._waiting.popitem(last=False)[0].resolve, None)
        else:
            self._running_count -= 1

    def _expire(self, turn: Promise[None]) -> None:
        if turn in self._waiting:
            del self._waiting[turn]
            turn.fail(ReadTimeout(f"the scan has timed out behind others; {RUNNING_MAX} run at once"))
