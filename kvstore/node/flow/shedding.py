"""Load shedding at the node that receives a request, wherever its shard is led.

A leader can refuse a write only after it has been read, built and forwarded. For batches, transactions and
large values, that costs about as much as serving them. So once a write for a shard was refused as too late,
this node limits the bytes that it has in flight to the shard. The limit is what the shard has recently
finished in about `WAIT_S`. Further requests are refused before they are read or built.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import Overloaded
from kvstore.node.flow import rules
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.replication.calls import Done, WriteCall

LASTS_S: Final = 1.0
"""Shedding ends this long after the last refusal."""
LASTS_S_MAX: Final = 10.0
"""Shedding ends at the latest this long after the last write that was too late. Refusals by the shedding
itself do not prove that the shard is still overloaded."""
WAIT_S: Final = 0.25
"""While a shard's load is shed, a request that is admitted waits about this long."""


@dataclass(slots=True)
class _Overload:
    late_at: float = 0.0
    until: float = 0.0
    timeout_s: float = 0.0
    """The longest timeout of a write that was too late. Requests with over twice as much are not shed,
    because one impatient caller must not get the others refused."""
    fastest_s: float = math.inf
    window_bytes: float = 0.0
    """The limit on the bytes in flight. It is a moving average of the bytes that succeed within `WAIT_S` plus
    twice `fastest_s`, which is the duration of the fastest write."""
    open_bytes: int = 0
    unread_bytes: float = 0.0
    """The size of the admitted requests whose bodies are still to be read. It decays over time, because some
    bodies never arrive."""


class LoadShedding:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now, self._swept_at = now, now()
        self.overloads: dict[ShardId, _Overload] = {}

    def note_refusal(self, call: WriteCall) -> None:
        if (requester := call.requester) is not None and not (call.is_forwarded or requester.has_left):
            self._begin(call.shard, call.deadline - requester.started_s)

    def refusal(
        self, shard: ShardId, arrived_at: float, deadline: float, size: int = 0, wait_s_max: float = math.inf
    ) -> Overloaded | None:
        """Return the error if the request must be shed, else None. Call this before the costly work for it.
        If the request's body is still unread, pass its `size`."""
        load, now, timeout_s = self.overloads.get(shard), self._now(), deadline - arrived_at
        if rules.is_too_late(arrived_at, deadline, now):
            self._begin(shard, timeout_s)
            return rules.overloaded(shard)
        if load is None or min(timeout_s, wait_s_max) > 2 * load.timeout_s:
            return None
        # A request that has already waited long at this node is refused, which shortens the wait of those
        # behind it.
        if now - arrived_at < WAIT_S and load.open_bytes + load.unread_bytes <= max(
            load.window_bytes, size / 2
        ):
            load.unread_bytes += size
            return None
        load.until = min(now + LASTS_S, load.late_at + LASTS_S_MAX)
        return rules.overloaded(shard)

    def count(self, call: WriteCall) -> None:
        """Count a write as in flight until it is answered. Call this for each write of this node while
        `overloads` is not empty."""
        load, size = self.overloads.get(call.shard), len(call.command)
        if load is not None and call.done is not None and not rules.is_exempt(call):
            load.unread_bytes = max(0.0, load.unread_bytes - size)
            load.open_bytes += size
            call.done = partial(self._on_answer, load, size, self._now(), call.done)

    def sweep(self, now: float) -> None:
        passed_s, self._swept_at = now - self._swept_at, now
        for shard, load in list(self.overloads.items()):
            load.window_bytes *= math.exp(-passed_s / (WAIT_S + 2 * load.fastest_s))
            load.unread_bytes *= math.exp(-passed_s / WAIT_S)
            if now >= load.until:
                del self.overloads[shard]

    def _begin(self, shard: ShardId, timeout_s: float) -> None:
        load, now = self.overloads.setdefault(shard, _Overload()), self._now()
        load.late_at, load.until, load.timeout_s = now, now + LASTS_S, max(load.timeout_s, timeout_s)

    def _on_answer(self, load: _Overload, size: int, sent_at: float, done: Done, *outcome: Any) -> None:
        load.open_bytes -= size
        if outcome[0] is not None:
            load.window_bytes += size
            load.fastest_s = min(load.fastest_s, self._now() - sent_at)
        done(*outcome)
