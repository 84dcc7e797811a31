"""Lets the keepalives of a few milliseconds share a log entry, which costs far more than a renewal does.

A renewal is still answered only when it is committed. It is sent without delay if renewals are rare, or come
from a single caller that waits for each answer.
"""

import math
from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.protocols import Runtime

WAIT_S: Final = 0.04
"""The longest delay of a batch; the next one of its stream waits behind it. The shortest TTL is 50 times as
long."""
FULL_COUNT: Final = 16
"""Once this many renewals wait, they are sent at once."""
PAUSE_S: Final = 1.0
"""If a renewal was delayed and no other joined it, delaying does not pay. Renewals are then sent at once for
this long."""


class Renewals[T]:
    def __init__(self, runtime: Runtime, send: Callable[[list[T]], None]) -> None:
        self._runtime = runtime
        self._send = send
        self._waiting: list[T] = []
        self._count = 0
        self._sent_at = self._paused_until = -math.inf

    def add(self, renewal: T, count: int = 1) -> None:
        """`count` keepalives of one stream have arrived together."""
        waiting, now = self._waiting, self._runtime.now()
        waiting.append(renewal)
        self._count += count
        if count > 1:  # Their caller does not wait for each answer.
            self._paused_until = -math.inf
        if self._count >= FULL_COUNT or now >= self._sent_at + WAIT_S or now < self._paused_until:
            self._flush()
        elif len(waiting) == 1:
            self._runtime.call_later(self._sent_at + WAIT_S - now, lambda: self._on_wait_over(waiting))

    def _on_wait_over(self, waiting: list[T]) -> None:
        if waiting is not self._waiting:
            return
        if self._count == 1:
            self._paused_until = self._runtime.now() + PAUSE_S
        self._flush()

    def _flush(self) -> None:
        waiting, self._waiting, self._count = self._waiting, [], 0
        self._sent_at = self._runtime.now()
        self._send(waiting)
