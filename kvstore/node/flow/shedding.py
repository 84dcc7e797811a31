"""Load shedding at the node that receives a request, wherever its shard is led.

A leader can refuse only what has been read, built and forwarded. For batches, transactions and large values
that costs about as much as serving them. So once a write was too late, the node has only as many on their way
to the shard as that finishes in a short time. It refuses the rest unread or unbuilt.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.errors import Overloaded
from kvstore.node.flow import rules
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.replication.calls import Done, WriteCall

LASTS_S: Final = 1.0
"""Shedding ends this long after the last refusal."""
WINDOW_S: Final = 0.25
"""While it lasts, this is about how long a write takes."""


@dataclass(slots=True)
class _Overload:
    until: float = 0.0
    timeout_s: float = 0.0
    """The longest timeout of a write that was too late. Requests with over twice as much are not shed,
    because one impatient caller must not get the others refused."""
    window_bytes: float = 0.0
    """A moving average of what succeeds in `WINDOW_S`."""
    unread_bytes: float = 0.0
    """Of the requests that were let in, and have yet to arrive. It decays too, since they may never do so."""
    open_bytes: int = 0
    success_count: float = 0.0
    """Averaged like `window_bytes`."""


class LoadShedding:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._swept_at = now()
        self.overloads: dict[ShardId, _Overload] = {}

    def note_refusal(self, call: WriteCall) -> None:
        if call.requester is not None and not call.is_forwarded:
            self._begin(call.shard, call.requester.deadline - call.requester.started_s)

    def _begin(self, shard: ShardId, timeout_s: float) -> None:
        overload = self.overloads.setdefault(shard, _Overload())
        overload.until, overload.timeout_s = self._now() + LASTS_S, max(overload.timeout_s, timeout_s)

    def refusal(
        self, shard: ShardId, arrived_at: float, deadline: float, unread_bytes: int = 0
    ) -> Overloaded | None:
        """Ask this before the costly work for a request."""
        overload, now = self.overloads.get(shard), self._now()
        if rules.is_too_late(arrived_at, deadline, now):
            self._begin(shard, deadline - arrived_at)
            return rules.overloaded(shard)
        if overload is None or deadline - arrived_at > 2 * overload.timeout_s:
            return None
        has_room = overload.open_bytes + overload.unread_bytes <= max(overload.window_bytes, unread_bytes / 2)
        # Refusing what has waited long at this node makes the next requests wait less.
        if has_room and now - arrived_at < WINDOW_S:
            overload.unread_bytes += unread_bytes
            return None
        # If each write takes longer than `WINDOW_S`, they go one at a time. That shows no overload.
        if overload.success_count > 2:
            overload.until = now + LASTS_S
        return rules.overloaded(shard)

    def count(self, call: WriteCall) -> None:
        """Call this for each write of this node while there are `overloads`."""
        overload, size = self.overloads.get(call.shard), len(call.command)
        if overload is not None and call.done is not None and rules.may_queue(call):
            overload.unread_bytes = max(0.0, overload.unread_bytes - size)
            overload.open_bytes += size
            call.done = partial(_on_answer, overload, size, call.done)

    def sweep(self, now: float) -> None:
        swept_at, self._swept_at = self._swept_at, now
        for shard, overload in list(self.overloads.items()):
            kept = math.exp((swept_at - now) / WINDOW_S)
            overload.window_bytes *= kept
            overload.unread_bytes *= kept
            overload.success_count *= kept
            if now >= overload.until:
                del self.overloads[shard]


def _on_answer(load: _Overload, size: int, done: Done, answer: object, error: BaseException | None) -> None:
    load.open_bytes -= size
    if answer is not None:
        load.window_bytes += size
        load.success_count += 1
    done(answer, error)
