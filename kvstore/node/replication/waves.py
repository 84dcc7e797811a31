"""Under load, holds back this node's incoming writes and releases them together, in waves.

A log entry, with its frames and syncs, costs several times as much as one write in it. Clients that are
answered at different times would keep causing many small entries. So while many writes of a wave are
unanswered, new writes are held until they outnumber the unanswered ones two to one. With few clients nothing
is held, and no write is held longer than `HOLD_S`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore.node.replication.calls import Call, Done
from kvstore.node.replication.host import Host

WRITES_MIN = 8
"""A wave with fewer unanswered writes than this does not hold back new writes."""
HOLD_S = 0.02
"""A wave holds back new writes for at most this long, in case one of its shards is slow."""


class _Wave:
    __slots__ = ("ends_at", "open_count", "pass_count")

    def __init__(self, ends_at: float, pass_count: int) -> None:
        self.ends_at = ends_at
        self.pass_count = pass_count
        """`Host.pass_count` when the wave began. New writes join the wave until the host next runs its
        loop."""
        self.open_count = 0


class Waves:
    def __init__(self, host: Host, dispatch: Callable[[Call], None]) -> None:
        self._host = host
        self._dispatch = dispatch
        self._wave = _Wave(0.0, 0)
        self._waiting: list[Call] = []

    def admit(self, call: Call) -> None:
        wave, host = self._wave, self._host
        if wave.pass_count == host.pass_count and not self._waiting:
            self._send(call)
            return
        self._waiting.append(call)
        left_s = wave.ends_at - host.runtime.now()
        if left_s <= 0 or not self._holds_up(wave):
            self._release(wave)
        elif len(self._waiting) == 1:
            host.runtime.call_later(left_s, self._release, wave)

    def _holds_up(self, wave: _Wave) -> bool:
        return wave.open_count >= WRITES_MIN and 2 * wave.open_count > len(self._waiting)

    def _release(self, wave: _Wave) -> None:
        """Start the next wave with the waiting writes, unless a newer wave has already replaced `wave`."""
        if wave is self._wave:
            self._wave = _Wave(self._host.runtime.now() + HOLD_S, self._host.pass_count)
            waiting, self._waiting = self._waiting, []
            for call in waiting:
                self._send(call)

    def _send(self, call: Call) -> None:
        assert call.done is not None, "a call cannot be answered before it is dispatched"
        self._wave.open_count += 1
        call.done = partial(self._on_answer, self._wave, call.done)
        self._dispatch(call)

    def _on_answer(self, wave: _Wave, done: Done, answer: Any, error: BaseException | None) -> None:
        wave.open_count -= 1
        if self._waiting and not self._holds_up(wave):
            self._release(wave)
        done(answer, error)
