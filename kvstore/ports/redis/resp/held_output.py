"""Holds a connection's output back until the other nodes know of its latest (UN)SUBSCRIBE.

A client that has seen the confirmation must be counted by PUBLISH. After a node has died, that takes seconds.
Further subscriptions must begin meanwhile: Celery subscribes to a task's result without reading the
confirmation, and would wait for ever for a result that was published in between.
"""

from collections import deque
from collections.abc import Callable

from kvstore.base.runtime.promises import Promise


class HeldOutput:
    def __init__(self, send: Callable[[list[bytes]], None]) -> None:
        self._send = send
        self.parts: deque[tuple[Promise[None], list[bytes]]] = deque()
        """Encoded replies and messages, oldest first, each list with the promise that releases it."""
        self.byte_count = 0

    def hold(self) -> Promise[None]:
        """Holds all further output until the caller resolves the returned promise."""
        released: Promise[None] = Promise()
        self.parts.append((released, []))
        released.on_done(self._send_released)
        return released

    def add(self, encoded: bytes) -> None:
        self.parts[-1][1].append(encoded)
        self.byte_count += len(encoded)

    async def until_sent(self) -> None:
        while self.parts:
            await self.parts[0][0]

    def clear(self) -> None:
        self.parts.clear()
        self.byte_count = 0

    def _send_released(self, _released: Promise[None]) -> None:
        while self.parts and self.parts[0][0].is_done:
            _, output = self.parts.popleft()
            self.byte_count -= sum(map(len, output))
            self._send(output)
