"""The writes of one replica, from their arrival at the leader until their entry is applied.

- deferred: held back for a moment, and then routed again.
- queued: they wait for the replica host's next pass, which proposes them together.
- in flight: their entry is in the log. They stay here when the leadership is lost, since it may still commit.

Writes that a transaction blocks wait in `txn_waiters.py`.
"""

import math
from collections import deque
from collections.abc import Iterator

from kvstore.base.runtime.measures import Tally
from kvstore.errors import OutcomeUnknown, Overloaded, TooLarge, Unavailable
from kvstore.node.flow import rules
from kvstore.node.replication.calls import Reroute, Stage, WriteCall, live
from kvstore.node.replication.limits import COPYING_COMMANDS_MAX, ReplicaLimits
from kvstore.node.replication.txn_waiters import TxnWaiters
from kvstore.raft import Core, NotLeader, ProposalDropped
from kvstore.raft.messages import NORMAL, Entry
from kvstore.store import commands
from kvstore.store.machine import Machine
from kvstore.types import LogIndex, ShardId, Term

type InFlight = dict[LogIndex, tuple[Term, list[WriteCall]]]


class Writes:
    def __init__(
        self,
        shard: ShardId,
        core: Core,
        machine: Machine,
        limits: ReplicaLimits,
        txn_waiters: TxnWaiters,
        reroute: Reroute,
    ) -> None:
        self._shard = shard
        self._core = core
        self._machine = machine
        self.limits = limits
        self._txn_waiters = txn_waiters
        self._reroute = reroute
        self.tally = Tally()
        """The counters for metrics. `Replica.start` replaces this object with the one of the whole node."""
        self.deferred: list[WriteCall] | None = None
        """None unless writes are being deferred."""
        self.queue: deque[WriteCall] = deque()
        self.queue_bytes = 0
        self.in_flight: InFlight = {}
        """Term and calls of each entry proposed here, by index. Another leader may overwrite the entry."""
        self.proposed: deque[tuple[LogIndex, float, int]] = deque()
        """Uncommitted entries proposed in this term, for metrics: index, time, number of commands."""

    def __iter__(self) -> Iterator[WriteCall]:
        """The writes that are queued or in flight."""
        yield from self.queue
        for _term, calls in self.in_flight.values():
            yield from calls

    # ---- queueing --------------------------------------------------------------------------------

    def enqueue(self, call: WriteCall) -> None:
        """On a leader: queue a write, or fail it with `Overloaded` if the queue is full. A transaction's
        prepare is held back or failed instead if blocked writes are waiting for its keys."""
        deferred = self.deferred
        if deferred is not None and call.deadline < math.inf and len(deferred) < self.limits.queue_ops_max:
            deferred.append(call)
        elif not self._txn_waiters.must_yield(call, self._machine.intents):
            self.admit(call)

    def admit(self, call: WriteCall) -> None:
        """Like `enqueue`, for a write that has waited its turn and is not held back again."""
        limits = self.limits
        size = len(call.command)
        if len(self.queue) >= limits.queue_ops_max or self.queue_bytes + size > limits.queue_bytes_max:
            call.fail(Overloaded(f"shard {self._shard} has {len(self.queue)} writes waiting", retry_after=1))
            return
        self.queue.append(call)
        self.queue_bytes += size

    def defer(self) -> None:
        """Keep writes out of the log, except the leader's own, which have no deadline. The caller must soon
        call `resume`."""
        if self.deferred is None:
            self.deferred = []

    def resume(self) -> None:
        deferred, self.deferred = self.deferred, None
        for call in deferred or ():
            self._reroute(call)

    def take_queue(self) -> deque[WriteCall]:
        queue, self.queue, self.queue_bytes = self.queue, deque(), 0
        return queue

    def expire(self, now: float) -> None:
        if self.queue:
            kept = live(list(self.queue), now)
            if len(kept) != len(self.queue):
                self.queue = deque(kept)
                self.queue_bytes = sum(len(call.command) for call in kept)
        for _term, calls in self.in_flight.values():
            for call in calls:
                # The call stays in the list, because its position pairs it with its result.
                if call.done is not None and call.deadline <= now:
                    call.expire()

    # ---- proposing -------------------------------------------------------------------------------

    def propose(self, machine: Machine, clock_ms: int, now: float) -> None:
        """Propose all queued writes, in as few entries as the size limits allow. They carry `clock_ms`."""
        for call in self.queue:
            if call.deadline <= now or call.is_abandoned:
                self._drop_unwanted(machine, now)
                break
        while self.queue:
            calls = self._next_batch()
            try:
                term, index = self._core.propose(
                    (commands.payload(clock_ms, [call.command for call in calls]),)
                )
            except ProposalDropped as dropped:
                for call in calls:
                    call.fail(Overloaded(str(dropped), retry_after=1))
            except TooLarge:
                most = self._core.settings.entry_bytes_max
                detail = f"the write needs a log entry of more than {most} bytes"
                for call in calls:
                    call.fail(TooLarge(detail, limit="log_entry_bytes", max=most))
            except NotLeader:
                # Leadership is being transferred. The writes stay queued until the transfer ends.
                self._put_back(calls)
                return
            else:
                self._forget_in_flight(index)
                self.in_flight[index] = (term, calls)
                self.proposed.append((index, now, len(calls)))

    def _drop_unwanted(self, machine: Machine, now: float) -> None:
        kept, dropped = deque[WriteCall](), list[WriteCall]()
        for call in self.queue:
            (dropped if rules.is_unwanted(call, now, machine) else kept).append(call)
        self.queue, self.queue_bytes = kept, sum(len(call.command) for call in kept)
        for call in dropped:
            rules.drop(call)

    def _forget_in_flight(self, index: LogIndex) -> None:
        """Forget the calls of an earlier entry at this index, which has been truncated from our log. Calls
        without an identity fail with OutcomeUnknown."""
        _term, calls = self.in_flight.pop(index, (0, []))
        self.tally.commands_failed += len(calls)
        for call in calls:
            if not call.identified:
                call.fail(OutcomeUnknown("another entry took this one's place here; it may live elsewhere"))

    def _put_back(self, calls: list[WriteCall]) -> None:
        for call in reversed(calls):
            call.stage = Stage.WAITING
            self.queue.appendleft(call)
            self.queue_bytes += len(call.command)

    def _next_batch(self) -> list[WriteCall]:
        limits, queue = self.limits, self.queue
        batch = [queue.popleft()]
        size, copying_count = len(batch[0].command), int(batch[0].copies)
        while queue and len(batch) < limits.entry_commands_max:
            size += len(queue[0].command)
            copying_count += queue[0].copies
            if size > limits.entry_bytes_max or copying_count > COPYING_COMMANDS_MAX:
                break
            batch.append(queue.popleft())
        for call in batch:
            self.queue_bytes -= len(call.command)
            call.stage = Stage.PROPOSED
        return batch

    # ---- in flight -------------------------------------------------------------------------------

    def note_committed(self, until: LogIndex, now: float) -> None:
        while self.proposed and self.proposed[0][0] <= until:
            _index, proposed_at, count = self.proposed.popleft()
            self.tally.commit_seconds.observe(now - proposed_at)
            self.tally.commands_committed += count

    def take_applied(self, entry: Entry) -> list[WriteCall] | None:
        """Remove and return the calls of an applied entry, in the order of its commands. None if it was not
        proposed here. The calls of another entry that was proposed at its index fail."""
        waiting = self.in_flight.pop(entry.index, None)
        if waiting is None:
            return None
        term, calls = waiting
        if term != entry.term or entry.kind != NORMAL:
            self.tally.commands_failed += len(calls)
            for call in calls:
                call.fail(Unavailable("another leader's entry replaced the write; nothing was applied"))
            return None
        return calls

    def take_in_flight(self) -> InFlight:
        in_flight, self.in_flight = self.in_flight, {}
        return in_flight

    def resend_in_flight(self) -> None:
        for _term, calls in list(self.in_flight.values()):
            self._resend(calls)

    def skip_through(self, last: LogIndex) -> None:
        """Give up the entries up to `last`. A snapshot has replaced them, so they are never applied here."""
        for index in [index for index in self.in_flight if index <= last]:
            _term, calls = self.in_flight.pop(index)
            self.give_up(calls, "a snapshot replaced the log that held this write")

    def give_up(self, calls: list[WriteCall], reason: str) -> None:
        """Resend or fail proposed writes whose results this replica will never learn."""
        self._resend(calls)
        for call in calls:
            if not call.identified:
                call.fail(OutcomeUnknown(reason))

    def _resend(self, calls: list[WriteCall]) -> None:
        """Resend proposed writes to the new leader, but only those that the shard can deduplicate
        (`identified`): the old entry may still commit, even after this log has lost it (Raft 5.4.2, figure
        8). The other writes keep waiting. A forwarded write is resent by the node that it came from."""
        for call in calls:
            if call.identified and not call.is_forwarded and call.done is not None:
                call.is_doubtful = True
                self._reroute(call)
