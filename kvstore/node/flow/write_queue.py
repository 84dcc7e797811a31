"""The write queues of the shards that this node leads.

What is in the log must be applied, even if its caller has given up, and everything else waits behind it. So a
leader keeps only a short stretch of work in its log. Other writes of clients wait in order, and are refused
once they can no longer finish in time. A leader has a queue only while it is behind, or takes large writes.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.base.budget import LARGE_BYTES
from kvstore.errors import Overloaded
from kvstore.node.flow import rules

if TYPE_CHECKING:
    from kvstore.node.replication.calls import WriteCall
    from kvstore.node.replication.host import Host
    from kvstore.node.replication.replica import Replica

WORK_S: Final = 0.2
"""A leader's log holds only as many unapplied bytes as the leader applies in this time."""
LOG_BYTES_MAX: Final = 2 << 20
"""A second bound on the unapplied bytes, for when a link or a disk is the bottleneck. The leaders that have a
queue share it equally, and each may exceed its share by one write."""
ESTIMATE_S_MAX: Final = 1.0
"""A write's estimated wait counts only up to this, because estimates are several times too high while a burst
arrives. So a write with a longer timeout is queued, and refused only if it really becomes late."""


class WriteQueue:
    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.waiting: deque[WriteCall] = deque()
        self.byte_count = 0
        self.window_bytes = math.inf
        """A moving average of what is applied in `WORK_S`. Infinite until applying has fallen behind."""
        self.passed_bytes = 0
        """The size of the exempt writes that have overtaken the queue. As many bytes of queued writes may
        enter the log although it is full. Otherwise exempt writes could keep them waiting for ever."""
        self.run_s = 0.0
        """How long a recent write took from leaving the queue to its answer."""
        self._timed: tuple[WriteCall, float] | None = None
        self._applied_bytes = replica.applied_bytes
        self._busy_since: float | None = None

    @property
    def log_bytes(self) -> int:
        replica, core = self.replica, self.replica.core
        return replica.writes.queue_bytes + core.log.bytes_between(replica.machine.applied, core.last_index)

    def pop(self, now: float) -> WriteCall:
        call = self.waiting.popleft()
        self.byte_count -= len(call.command)
        self.passed_bytes = max(0, self.passed_bytes - len(call.command)) if self.waiting else 0
        self._timed = self._timed or (call, now)
        return call

    def take_late(self, now: float) -> list[WriteCall]:
        late: list[WriteCall] = []
        kept: deque[WriteCall] = deque()
        for call in self.waiting:
            is_late = call.is_abandoned or rules.has_waited_too_long(call, now, self.run_s)
            (late if is_late else kept).append(call)
        self.waiting = kept
        self.byte_count -= sum(len(call.command) for call in late)
        return late

    def measure(self, now: float) -> None:
        """Call this before and after each attempt to apply. Time without committed entries does not count,
        so a slow disk or a far quorum does not shrink the window."""
        byte_count = self.replica.applied_bytes - self._applied_bytes
        self._applied_bytes += byte_count
        if byte_count and self._busy_since is not None:
            self.window_bytes = (self.window_bytes + byte_count) * WORK_S / (WORK_S + now - self._busy_since)
        if byte_count or self._busy_since is None:
            self._busy_since = now if self.replica.committed else None
        if self._timed is not None and self._timed[0].done is None:
            self.run_s, self._timed = now - self._timed[1], None


class WriteQueues:
    def __init__(self, host: Host) -> None:
        self._host = host
        self.of: dict[Replica, WriteQueue] = {}
        self.on_refusal: Callable[[WriteCall], None] = lambda call: None

    def takes(self, replica: Replica, call: WriteCall) -> bool:
        """Return False if the write may enter the log now. Otherwise take it over: refuse it, or queue it and
        propose it later."""
        queue, limits, size = self._queue_of(replica), replica.limits, len(call.command)
        if not queue.waiting and queue.log_bytes <= self._log_bytes_max(queue):
            return False
        if rules.is_exempt(call, replica.machine):
            queue.passed_bytes += size if queue.waiting else 0
            return False
        call.queued_at = self._host.runtime.now()
        # Estimate the wait only for large writes. Small ones are applied together, so each gets cheaper as
        # more of them wait.
        round_count = queue.byte_count / max(1, queue.log_bytes, self._log_bytes_max(queue))
        wait_s = round_count * min(queue.run_s or WORK_S, WORK_S) if size > LARGE_BYTES else 0.0
        if len(queue.waiting) >= limits.queue_ops_max or queue.byte_count + size > limits.waiting_bytes_max:
            detail = f"{len(queue.waiting)} writes with {queue.byte_count} bytes wait for shard {call.shard}"
            self._refuse(call, Overloaded(detail, retry_after=1))
        elif rules.has_waited_too_long(call, call.queued_at + min(wait_s, ESTIMATE_S_MAX), 0.0):
            self._refuse(call, rules.overloaded(call.shard))
        else:
            queue.waiting.append(call)
            queue.byte_count += size
        return True

    def watch(self, leader: Replica) -> None:
        """Begin to limit the log of a leader that has fallen behind in applying. Called on each tick for a
        leader with an apply delay. If it has no entries to apply, it only waits for its disk, and is not
        limited."""
        if leader.committed and (queue := self._queue_of(leader)).window_bytes == math.inf:
            queue.window_bytes = 0

    def oldest_at(self, leader: Replica, now: float) -> float:
        """When the oldest waiting write arrived, or `now` if there is none."""
        queue = self.of.get(leader)
        return queue.waiting[0].queued_at if queue is not None and queue.waiting else now

    def apply(self, replica: Replica, apply_slice: Callable[[Replica], bool]) -> bool:
        """Run and time `apply_slice`, and then fill the room that it has made."""
        queue, runtime = self.of[replica], self._host.runtime
        queue.measure(runtime.now())
        has_more = apply_slice(replica)
        queue.measure(runtime.now())
        if queue.waiting:
            runtime.call_soon(self._advance, queue)
        return has_more

    def sweep(self, now: float) -> None:
        for replica, queue in list(self.of.items()):
            self._advance(queue)
            for call in queue.take_late(now):
                self._refuse(call, rules.overloaded(call.shard))
            if not (queue.waiting or (replica.lag.delay_s and self._leads(replica))):
                del self.of[replica]

    def _advance(self, queue: WriteQueue) -> None:
        """Propose the writes for which the log has room, or pass all on if the shard has another leader."""
        now = self._host.runtime.now()
        while queue.waiting:
            is_full = queue.log_bytes > self._log_bytes_max(queue)
            if not self._leads(queue.replica):
                queue.replica.reroute(queue.pop(now))
            elif is_full and len(queue.waiting[0].command) > queue.passed_bytes:
                return
            elif rules.has_waited_too_long(call := queue.pop(now), now, queue.run_s):
                self._refuse(call, rules.overloaded(call.shard))
            else:
                self._host.propose(queue.replica, call, has_waited=True)

    def _queue_of(self, replica: Replica) -> WriteQueue:
        return self.of.get(replica) or self.of.setdefault(replica, WriteQueue(replica))

    def _leads(self, replica: Replica) -> bool:
        return replica.led_term is not None and self._host.replicas.get(replica.shard) is replica

    def _log_bytes_max(self, queue: WriteQueue) -> float:
        return min(queue.window_bytes, LOG_BYTES_MAX / len(self.of))

    def _refuse(self, call: WriteCall, error: Overloaded) -> None:
        self.on_refusal(call)
        call.fail(error)
