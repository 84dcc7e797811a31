"""Bugs in expiry, leases and watches."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.node.leases.ends import LeaseEnds
from kvstore.node.replication import replica_clock
from kvstore.node.replication.read_waiters import ReadWaiters
from kvstore.node.replication.replica import Replica
from kvstore.node.watch import positions
from kvstore.node.watch.feed import Feed, LogCursor
from kvstore.store import expiry
from kvstore.store.format import records
from kvstore.store.kv import attachments, mvcc
from kvstore.store.kv.ops import EXPIRE_UNTIL, EXPIRING_INCR, TOUCH, Expire, ExpireUntil, Touch
from kvstore.store.leases import ops as lease_commands
from kvstore.store.ops import OPS, DeclaredOp
from kvstore.store.results import Result
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

AHEAD_MS = 600
FOLLOWING = "tests/sim/stories/backup/test_following.py"
TOUCHES = "tests/sim/stories/service/test_touch.py::"
TIME = "tests/sim/stories/pitfalls/test_time.py::"


@planted(3, "expiry runs ahead of the clock of the entry", aim=Aim(faults=(), clients=("leases",), nodes=3))
def expires_early() -> Iterator[None]:
    carry_out = expiry.apply_expire

    def early(batch: Any, op: Expire) -> Any:
        batch.clock_ms += AHEAD_MS
        try:
            return (yield from carry_out(batch, Expire(op.term, op.limit)))
        finally:
            batch.clock_ms -= AHEAD_MS

    with patch.dict(OPS, {EXPIRE_UNTIL: DeclaredOp(ExpireUntil, early)}):
        yield


@planted(
    4,
    "a new leader resumes the shard clock from its last entry, and loses idle time",
    aim=Aim(faults=("idle",), clients=(), fault_s=1),
)
def idle_time_forgotten() -> Iterator[None]:
    run_clock = Replica.run_clock

    def anew(self: Replica, now: float) -> None:
        was = self._clock._term
        run_clock(self, now)
        if self.led_term is not None and self._clock._term != was:
            self._clock._set(self.machine.clock_ms, self.led_term, now)

    with patch.object(Replica, "run_clock", anew):
        yield


@planted(
    4,
    "a follower ignores drift, so after a long silence a fast clock is ahead",
    shown_by=TIME + "test_pitfall_04_a_fast_clock_expires_nothing_early",
    sign="s early",
)
def quick_crystal_believed() -> Iterator[None]:
    with patch.object(replica_clock, "FOLLOWED_PACE", 1000):
        yield


@planted(
    43, "a lease expires at its original deadline despite keepalives", aim=Aim(faults=(), clients=("leases",))
)
def renewals_forgotten() -> Iterator[None]:
    def renew(batch: Any, op: lease_commands.Renew) -> Result:
        found = [attachments.find_lease(batch, lease_id) for lease_id in op.lease_ids]
        return [0, [None if lease is None else [lease.ttl_ms, lease.ttl_ms] for lease in found]]

    with patch.dict(OPS, {lease_commands.RENEW: DeclaredOp(lease_commands.Renew, renew)}):
        yield


@planted(
    43,
    "only the revoke request notifies the shards of a lease's keys, with no follow-up",
    aim=Aim(faults=(), clients=("leases",)),
)
def ends_not_followed_up() -> Iterator[None]:
    with patch.object(LeaseEnds, "sweep", lambda self: None):
        yield


@planted(
    24,
    "a watch silently skips compacted changes",
    aim=Aim(faults=("pause",), clients=("registers", "watches"), keeps_little=True, fault_s=3),
)
def compacted_changes_left_out() -> Iterator[None]:
    def skip(self: Feed, run: LogCursor, oldest: int) -> None:
        run.at = positions.before(oldest)

    with patch.object(Feed, "_skip_to", skip):
        yield


@planted(
    0,
    "a poll that skips other keys also skips the change that wakes it",
    shown_by=f"{FOLLOWING}::test_only_a_wanted_key_wakes_a_node_without_a_replica",
)
def skips_the_wanted_change() -> Iterator[None]:
    wake = Replica._wake_waiters
    with patch.object(Replica, "_wake_waiters", lambda self, before: wake(self, self.machine.revision)):
        yield


@planted(
    0,
    "a poll that skips other keys waits on while its position is compacted",
    shown_by=f"{FOLLOWING}::test_a_skipping_subscriber_keeps_ahead_of_compaction_across_a_change_of_leader",
)
def skipper_falls_behind() -> Iterator[None]:
    with patch.object(ReadWaiters, "far_behind", lambda *arguments: []):
        yield


@planted(
    4,
    "the deadline that a touch replaces stays in force",
    shown_by=TOUCHES + "test_a_touched_key_lives_for_its_new_time_through_a_failover",
    sign="expired early",
)
def touch_leaves_the_old_deadline() -> Iterator[None]:
    touch = OPS[TOUCH]

    def undetached(batch: Any, op: Touch) -> Any:
        with patch.object(mvcc, "detach"):
            return touch.apply(batch, op)

    with patch.dict(OPS, {TOUCH: touch._replace(apply=undetached)}):
        yield


@planted(
    43,
    "a touch takes its key off the lease",
    shown_by=TOUCHES + "test_a_touched_key_ends_with_its_lease",
    sign="outlived its lease",
)
def touch_drops_the_lease() -> Iterator[None]:
    def as_put(batch: Any, op: Touch) -> Any:
        old = batch.head(b"h" + op.key)
        attributes = records.Attributes(deadline_ms=batch.clock_ms + op.ttl_ms)
        return [0, mvcc.write_head(batch, op.key, old, None, attributes)[0]]

    with patch.dict(OPS, {TOUCH: OPS[TOUCH]._replace(apply=as_put)}):
        yield


@planted(
    4,
    "every incr with a ttl restarts the time of its key",
    shown_by=TOUCHES + "test_later_increments_do_not_extend_the_time_of_a_counter",
    sign="never ends",
)
def incr_restarts_its_ttl() -> Iterator[None]:
    incr = OPS[EXPIRING_INCR]

    def touching(batch: Any, op: Any) -> Any:
        OPS[TOUCH].apply(batch, Touch(op.key, op.ttl_ms))
        return incr.apply(batch, op)

    with patch.dict(OPS, {EXPIRING_INCR: incr._replace(apply=touching)}):
        yield
