"""Makes the shards that this node leads delete their expired history and sessions.

Applying any log entry does some of that work, so this module matters when the writes stop, as they do on a
full disk. While a disk is full, expired history is deleted even if a change reader (an archiver or a mirror)
has asked to keep it.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import detach
from kvstore.errors import Fatal, KvError
from kvstore.node.replication.calls import Answer, pinned_call
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.store.kv.ops import CompactHistory
from kvstore.store.stream.ops import PinChanges
from kvstore.types import META_SHARD

LOOK_S_MIN: Final = 1.0
LOOK_S_MAX: Final = 60.0
REST_S: Final = 0.02
"""The pause after each cleanup op, which leaves time for other writes."""
WRITE_S: Final = 5.0


def look_s_of(history_ms: int) -> float:
    """Return the time between two checks for space to free: a tenth of the time for which history is kept,
    within bounds."""
    return min(max(LOOK_S_MIN, history_ms / 10_000), LOOK_S_MAX)


class Overdue:
    """Checks the shards only every `look_s`, so that one entry cleans up after many writes. If a disk is
    full, it checks at once."""

    def __init__(self, host: Host, look_s: float) -> None:
        self._host = host
        self._look_s = look_s
        self._looked_at = host.runtime.now()
        self._is_busy = False

    def sweep(self) -> None:
        """Called on each tick."""
        host = self._host
        waited_s = host.runtime.now() - self._looked_at
        is_due = waited_s >= (LOOK_S_MIN if host.full_nodes else self._look_s)
        if is_due and not self._is_busy and host.features.may_reclaim:
            self._is_busy = True
            detach(self._look())

    async def _look(self) -> None:
        runtime = self._host.runtime
        for replica in list(self._host.replicas.values()):
            # Delete only what has expired by now, so that a busy shard cannot keep this loop from reaching
            # the others.
            clock_ms = replica.stamp_ms(runtime.now())
            while op := self._next_op(replica, clock_ms):
                try:
                    await self._propose(replica, op)
                except KvError:
                    break
                await sleep(runtime, REST_S)
        self._is_busy, self._looked_at = False, runtime.now()

    def _next_op(self, replica: Replica, clock_ms: int) -> commands.Op | None:
        host = self._host
        if replica.led_term is None or replica.shard == META_SHARD:
            return None
        if host.is_stopped or host.replicas.get(replica.shard) is not replica:
            return None
        try:
            if host.full_nodes and replica.machine.has_change_reader_pins():
                return PinChanges(b"", 0, 0)
            return (
                CompactHistory(0)
                if not replica.knows_of_damage and replica.machine.has_overdue(clock_ms)
                else None
            )
        except Fatal as error:
            replica.read_failed(error)
            host.mark_dirty(replica)
            return None

    def _propose(self, replica: Replica, op: commands.Op) -> Promise[Answer]:
        promise: Promise[Answer] = Promise()
        command, deadline = commands.encode(None, [op]), self._host.runtime.now() + WRITE_S
        self._host.propose(replica, pinned_call(replica.shard, command, deadline, promise.settle))
        return promise
