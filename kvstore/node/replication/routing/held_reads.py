"""Holds back another node's large reads while the link to it is backed up.

A full link drops frames, including those of Raft and the replies to writes. Keeping the answers would take
unbounded memory, so an answer that does not fit on the link is discarded, and its read runs again once there
is room.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore.base.runtime.protocols import Lane
from kvstore.node.replication.host import Host
from kvstore.types import NodeId

HELD_READS_MAX: Final = 10_000
POLL_S: Final = 0.005

type Rerun = Callable[[Callable[[], None]], None]
"""Runs a read again, and calls its argument when the read has ended in any way."""


class HeldReads:
    """The held reads of one other node."""

    def __init__(self, host: Host, node: NodeId) -> None:
        self._host = host
        self._room_bytes = partial(host.frames.room_bytes, node, Lane.APPEND)
        self._held: deque[tuple[Rerun, int, float]] = deque()
        self._running_bytes = 0
        self._is_polling = False

    @property
    def is_backed_up(self) -> bool:
        return self._room_bytes() <= 0

    @property
    def is_idle(self) -> bool:
        return not (self._held or self._running_bytes)

    def hold(self, rerun: Rerun, answer_bytes: int, deadline: float) -> bool:
        """Keep a read to run it again later, or return False if too many are held. It is dropped at its
        deadline, when its sender gives up too."""
        if len(self._held) >= HELD_READS_MAX:
            return False
        self._held.append((rerun, answer_bytes, deadline))
        if not self._is_polling:
            self._is_polling = True
            self._host.runtime.call_later(POLL_S, self._poll)
        return True

    def _poll(self) -> None:
        held, now = self._held, self._host.runtime.now()
        room = self._room_bytes() - self._running_bytes
        while held and (room > 0 or held[0][2] <= now) and not self._host.is_stopped:
            rerun, answer_bytes, deadline = held.popleft()
            if now < deadline:
                room -= answer_bytes
                self._running_bytes += answer_bytes
                rerun(partial(self._on_ended, answer_bytes))
        self._is_polling = bool(held) and not self._host.is_stopped
        if self._is_polling:
            self._host.runtime.call_later(POLL_S, self._poll)

    def _on_ended(self, answer_bytes: int) -> None:
        self._running_bytes -= answer_bytes
