"""The large writes that wait at the node that received them, for a leader or for room on the link to it.

A full link drops frames, including those of Raft. The writes are routed again on each tick, in order.
"""

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.base.budget import Budget
from kvstore.base.runtime.protocols import Lane
from kvstore.errors import Overloaded
from kvstore.node.flow import rules
from kvstore.node.flow.shedding import LoadShedding
from kvstore.types import NodeId, ShardId

if TYPE_CHECKING:
    from kvstore.node.replication.calls import WriteCall
    from kvstore.node.replication.host import Host

_LEADERLESS_SHARE: Final = 1 / 8
"""While other requests wait for the memory budget, the writes of shards without a leader may hold at most
this share of it."""


class LinkQueue:
    def __init__(self, host: Host, budget: Budget, shedding: LoadShedding, shard_bytes_max: int) -> None:
        self._host = host
        self._budget = budget
        self._shedding = shedding
        self._shard_bytes_max = shard_bytes_max
        self._waiting: list[WriteCall] = []
        self._bytes_of: Counter[ShardId] = Counter()
        self._leaderless_bytes = 0

    @property
    def byte_count(self) -> int:
        return self._bytes_of.total()

    def takes(self, call: WriteCall, node: NodeId | None) -> bool:
        """Return False if the write may be sent to `node` now. Otherwise take it over: refuse it, or queue it
        and route it again later. `node` is None if the shard has no leader."""
        host, shard, size = self._host, call.shard, len(call.command)
        # `room_bytes` does not count the frames that have not been handed to the link yet.
        host.frames.flush()
        has_room = node is not None and host.frames.room_bytes(node, Lane.APPEND) > 0
        if (has_room and shard not in self._bytes_of) or rules.is_exempt(call):
            return False
        now = host.runtime.now()
        call.queued_at = now if node is None else min(call.queued_at, now)
        self._leaderless_bytes += size if node is None else 0
        is_in_the_way = node is None and self._leaderless_bytes > _LEADERLESS_SHARE * self._budget.bytes_max
        if self._bytes_of[shard] + size > self._shard_bytes_max or (
            is_in_the_way and self._budget.waiting_count
        ):
            call.fail(
                Overloaded(f"too many large writes wait for the leader of shard {shard}", retry_after=1)
            )
        elif node is not None and rules.has_waited_too_long(call, now, call.deadline - call.queued_at):
            self._shedding.note_refusal(call)
            call.fail(rules.overloaded(shard))
        else:
            self._waiting.append(call)
            self._bytes_of[shard] += size
        return True

    def sweep(self, route: Callable[[WriteCall], None]) -> None:
        if self._waiting:
            waiting, self._waiting, self._bytes_of = self._waiting, [], Counter()
            self._leaderless_bytes = 0
            for call in waiting:
                route(call)
