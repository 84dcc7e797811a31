"""A semaphore for coroutines that await promises. The oldest waiter goes first."""

from collections import OrderedDict
from collections.abc import Callable

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime


class Semaphore:
    def __init__(self, runtime: Runtime, permits: int, factor: Callable[[], int] = lambda: 1) -> None:
        """`factor` multiplies the permits. It is at least 1. When it rises, newcomers get the new ones."""
        self._factor = factor
        self._runtime = runtime
        self._permits = permits
        self.held_count = 0
        self._waiting: OrderedDict[Promise[bool], None] = OrderedDict()

    async def acquire(self, deadline: float | None = None) -> bool:
        """Wait for a permit, which the caller must `release`. False if the deadline comes first."""
        if self.held_count < self._permits or self.held_count < self._permits * self._factor():
            self.held_count += 1
            return True
        self._waiting[turn := Promise[bool]()] = None
        if deadline is not None:
            self._runtime.call_later(max(0.0, deadline - self._runtime.now()), self._expire, turn)
        return await turn

    def release(self) -> None:
        if self._waiting and self.held_count <= self._permits * self._factor():
            self._runtime.call_soon(self._waiting.popitem(last=False)[0].resolve, True)
        else:
            self.held_count -= 1

    def _expire(self, turn: Promise[bool]) -> None:
        if turn in self._waiting:
            del self._waiting[turn]
            turn.resolve(False)
