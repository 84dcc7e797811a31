"""Spreads a burst of long request bodies over many turns of the event loop.

The loop reads all ready sockets in each turn. A thousand uploads at once would make that turn last for
seconds, and leases and Raft's leaders would time out. So each turn starts only a few long bodies, and the
others stay in their sockets. Nothing waits for a body to end, so a slow client holds up nobody.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

LONG_BYTES: Final = 256 << 10
"""A body is long if more than this is still to come after the first read."""
BYTES_PER_TURN: Final = 16 << 20
"""With much less, an overload would queue up here, where no deadline is known, and all answers come late."""


class Pacer:
    def __init__(self) -> None:
        self._started_bytes = 0
        """The size of the bodies that have started in this turn."""
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()

    def try_start(self, byte_count: int) -> bool:
        if self._started_bytes >= BYTES_PER_TURN:
            return False
        if not self._started_bytes:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self._started_bytes += byte_count
        return True

    def start_later(self, byte_count: int, start: Callable[[], None]) -> None:
        """Queue a body for which `try_start` has just returned False."""
        self._waiting.append((byte_count, start))

    def _begin_turn(self) -> None:
        self._started_bytes = 0
        while self._waiting and self.try_start(self._waiting[0][0]):
            self._waiting.popleft()[1]()
