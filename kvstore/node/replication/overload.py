"""Keeps clients' writes out of a leader's log while it cannot apply them in time.

What is in the log must be applied, even if its caller has given up, and everything else waits behind it. So
once the apply delay exceeds `DELAY_S`, the writes that add data wait in a *line* before the log, and enter it
at the pace of applying. That alone delays none of them, and lets renewals and releases pass.

The shard is *overloaded* once a write has reached its deadline in the line. From then on the smallest writes
go first, and those that would finish late are refused at once. A leader that finishes no entry at all has a
stall, which says nothing about its load. Its writes enter the log as usual.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore import levels
from kvstore.errors import Overloaded
from kvstore.node.replication.calls import Call
from kvstore.node.replication.lag import LAG_S
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.store.etcd.ops import EtcdTxn
from kvstore.store.kv.ops import Incr, Put
from kvstore.store.leases.ops import Grant, GrantTo
from kvstore.store.ops import OPS, Packed, Runs
from kvstore.store.queues.ops import COMPLETE, Enqueue
from kvstore.store.txn.ops import TXN, Txn
from kvstore.types import META_SHARD, ShardId

if TYPE_CHECKING:
    from kvstore.node.replication.host import Host

DELAY_S: Final = 0.2
"""The apply delay that a line aims at. It covers a few ticks, so the leader never runs out of entries."""
PACE_TICKS: Final = 10
"""The pace of applying is the mean of this many ticks."""

_ADDING: Final = frozenset(
    code
    for code, op in OPS.items()
    if issubclass(op.shape, Put | Incr | EtcdTxn | Enqueue | Grant | GrantTo)
    and Runs.ON_FULL_DISK not in op.shape.SPEC.runs
)
"""Redis' ops are not among them: its commands wait in a queue of their own."""


class _Waiting(NamedTuple):
    call: Call
    arrived_at: float


class Line:
    """The writes that wait before one leader's log, in one term."""

    def __init__(self, replica: Replica, now: float) -> None:
        self.replica, self.term = replica, replica.led_term
        self.waiting: deque[_Waiting] = deque()
        self._bytes_by_size: Counter[int] = Counter()
        """Of the waiting writes, by the bit length of their sizes."""
        self.overloaded_until = now
        self._applied: deque[tuple[int, float]] = deque(maxlen=PACE_TICKS)
        """The bytes that were applied between two ticks, and the time between these."""
        self._bytes_per_s = 0.0
        self._credit_bytes = 0.0
        self._ticked_at = now
        self._applied_bytes = replica.applied_bytes

    def is_overloaded(self, now: float) -> bool:
        return now < self.overloaded_until

    @property
    def is_stalled(self) -> bool:
        return not self._bytes_per_s

    @property
    def is_full(self) -> bool:
        """The whole line must fit into the shard's queue, beside the writes that have passed it."""
        limits = self.replica.limits
        byte_count = self._bytes_by_size.total()
        return 2 * len(self.waiting) > limits.queue_ops_max or 2 * byte_count > limits.queue_bytes_max

    def refusal(self, byte_count: int, deadline: float, now: float) -> Overloaded | None:
        """Under overload, a write must be expected to take at most half of its time. The other half covers
        the error of that estimate, and the waits on its way here and back."""
        if not self.is_overloaded(now):
            return None
        size = byte_count.bit_length()
        ahead_bytes = sum(count for each, count in self._bytes_by_size.items() if each <= size)
        spare_s = (deadline - now) / 2 - self.replica.lag.delay_s
        if spare_s > 0 and ahead_bytes <= spare_s * self._bytes_per_s and not self.is_full:
            return None
        self.overloaded_until = now + LAG_S
        detail = f"shard {self.replica.shard} gets more writes than it can apply in time"
        return Overloaded(detail, retry_after=1)

    def offer(self, write: _Waiting, now: float) -> None:
        call, byte_count = write.call, len(write.call.payload)
        if refusal := self.refusal(byte_count, call.deadline, now):
            call.fail(refusal)
        else:
            self.waiting.append(write)
            self._bytes_by_size[byte_count.bit_length()] += byte_count

    def take(self) -> Call:
        call = self.waiting.popleft().call
        self._bytes_by_size[len(call.payload).bit_length()] -= len(call.payload)
        return call

    def on_tick(self, now: float) -> list[Call]:
        """Return the writes that enter the log now."""
        passed_s, delay_s = now - self._ticked_at, self.replica.lag.delay_s
        self._measure_pace(now)
        if not self.is_stalled and any(each.call.deadline <= now for each in self.waiting):
            self.overloaded_until = now + LAG_S
        if self.is_overloaded(now):
            self._shed(now)
        elif self.is_stalled:
            delay_s = 0.0
        if not delay_s:
            return [self.take() for _ in range(len(self.waiting))]
        self._credit_bytes = min(0.0, self._credit_bytes)
        self._credit_bytes += self._bytes_per_s * passed_s * min(2.0, DELAY_S / delay_s)
        calls = []
        while self.waiting and self._credit_bytes > 0:
            calls.append(self.take())
            self._credit_bytes -= len(calls[-1].payload)
        return calls

    def _measure_pace(self, now: float) -> None:
        byte_count, passed_s = self.replica.applied_bytes - self._applied_bytes, now - self._ticked_at
        self._applied_bytes, self._ticked_at = self.replica.applied_bytes, now
        # A leader that has run out of entries could have applied more.
        if passed_s and (self.replica.lag.delay_s or byte_count > self._bytes_per_s * passed_s):
            self._applied.append((byte_count, passed_s))
            self._bytes_per_s = sum(each[0] for each in self._applied) / sum(
                each[1] for each in self._applied
            )

    def _shed(self, now: float) -> None:
        writes = sorted(self.waiting, key=lambda each: len(each.call.payload).bit_length())
        self.waiting.clear()
        self._bytes_by_size.clear()
        for write in writes:
            self.offer(write, now)


class Overload:
    def __init__(self, host: Host) -> None:
        self._host = host
        self.lines: dict[ShardId, Line] = {}
        """Only the leaders that are behind in applying have one."""

    @property
    def is_refusing(self) -> bool:
        now = self._host.runtime.now()
        return any(line.is_overloaded(now) for line in self.lines.values())

    def holds(self, replica: Replica, call: Call) -> bool:
        """Whether the write must not enter the log now. It then has failed, or will be proposed again."""
        line, now = self.lines.get(replica.shard), self._host.runtime.now()
        if line is None or line.term != replica.led_term or not adds_data(call.payload):
            return False
        line.offer(_Waiting(call, now), now)
        while line.is_full and not line.is_overloaded(now):
            self._host.propose(replica, line.take(), has_waited=True)
        return True

    def refusal(self, shards: Collection[ShardId], byte_count: int, deadline: float) -> Overloaded | None:
        """Return an error if this node leads all these shards, and each would refuse its share of a request
        that adds data. Preparing a batch takes half as long as applying it, so its port asks first."""
        now, refusal = self._host.runtime.now(), None
        for shard in shards:
            line = self.lines.get(shard)
            if line is None or not (refusal := line.refusal(byte_count // len(shards), deadline, now)):
                return None
        return refusal

    def oldest_at(self, shard: ShardId, now: float) -> float:
        """When the oldest waiting write arrived, or `now` if there is none."""
        line = self.lines.get(shard)
        return now if line is None else min((each.arrived_at for each in line.waiting), default=now)

    def watch(self, replica: Replica, now: float) -> None:
        """Called on each tick for a leader whose apply delay exceeds `DELAY_S`."""
        is_wanted = replica.shard != META_SHARD and self._host.features.has(levels.WRITE_LINES)
        if is_wanted and replica.shard not in self.lines:
            self.lines[replica.shard] = Line(replica, now)

    def sweep(self, now: float) -> None:
        host = self._host
        for shard, line in list(self.lines.items()):
            replica = line.replica
            if replica.led_term != line.term or host.replicas.get(shard) is not replica:
                del self.lines[shard]
                for write in line.waiting:
                    replica.reroute(write.call)
                continue
            for call in line.on_tick(now):
                host.propose(replica, call, has_waited=True)
            if not (line.waiting or line.is_overloaded(now) or replica.lag.delay_s > DELAY_S):
                del self.lines[shard]


def adds_data(command: bytes) -> bool:
    """Whether the command is a client's, and adds data."""
    return any(op[0] in _ADDING or (op[0] == TXN and _txn_adds(op)) for op in commands.decode(command)[1])


def _txn_adds(packed: Packed) -> bool:
    """One that acknowledges a job passes, or else the job would be done again."""
    txn = Txn(*packed[1:])
    return txn.adds_data() and all(op[0] != COMPLETE for op in txn.then)
