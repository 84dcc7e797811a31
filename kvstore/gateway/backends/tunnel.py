"""An open WebSocket: passes bytes between a caller and a backend, each as fast as the other side reads.

Messages are neither assembled nor changed. A side is not read while the other side's send buffer is full.
"""

import asyncio
import os
from collections.abc import Callable
from typing import Final

from kvstore.base.http.messages import BodyStream
from kvstore.base.http.upgrade import Upgrade
from kvstore.gateway.backends.connection import TIMER_STEP_S, BackendConnection
from kvstore.gateway.backends.frames import Frames

CLOSING_S: Final = 5.0
"""How long a backend has to close its connection, once the gateway has sent a Close frame or the caller has
closed its side."""


class Tunnel:
    """Forwards the caller's bytes to the backend. For the other direction, the owner passes the backend's
    bytes through `from_backend` and sends the result. The owner calls `stop` when either connection closes.
    `give_up` is called if the backend does not close in time."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        caller: Upgrade,
        to_caller: BodyStream,
        backend: BackendConnection,
        idle_s: float,
        give_up: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._caller = caller
        self._to_caller = to_caller
        self._backend = backend
        self._idle_s = idle_s
        self._give_up = give_up
        self._callers_frames, self._backends_frames = Frames(), Frames()
        self._active_s = loop.time()
        self._is_closing = False
        self._timer = loop.call_later(idle_s, self._on_timer)
        backend.set_timeout(idle_s + 2 * CLOSING_S)  # so that the timer above always comes first
        caller.start(self._from_caller, lambda: self._go_away("the gateway is stopping"))

    def from_backend(self, piece: bytes) -> bytes:
        self._active_s = self._loop.time()
        return self._backends_frames.passed(piece)

    def on_end_of_input(self) -> None:
        """Close the sending side to the backend, because the caller has closed its own."""
        self._begin_closing()
        self._backend.write_eof()

    def stop(self) -> None:
        self._is_closing = True
        self._timer.cancel()

    def _from_caller(self, piece: bytes) -> None:
        self._active_s = self._loop.time()
        passed = self._callers_frames.passed(piece)
        if passed and not self._backend.write(passed):
            self._caller.pause()
            self._backend.on_drain(self._caller.resume)

    def _on_timer(self) -> None:
        left_s = self._active_s + self._idle_s - self._loop.time()
        if left_s > TIMER_STEP_S:
            self._timer = self._loop.call_later(left_s, self._on_timer)
        else:
            self._go_away(f"idle for {self._idle_s:g} s")

    def _go_away(self, reason: str) -> None:
        if not self._is_closing:
            self._begin_closing()
            self._to_caller.write(self._backends_frames.close(reason))
            self._backend.write(self._callers_frames.close(reason, os.urandom(4)))

    def _begin_closing(self) -> None:
        if not self._is_closing:
            self.stop()
            self._timer = self._loop.call_later(CLOSING_S, self._give_up)
