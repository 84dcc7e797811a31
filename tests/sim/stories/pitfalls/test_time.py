"""Keys expire on time and never early, across changes of leader: schedules on whole clusters.

Each schedule passes on the real code, and must fail without its guard: here, or with a planted bug that
names it.
"""

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.node.leases import expiry as node_expiry
from kvstore.node.replication.calls import ReadAnswer, ReadCall, WriteCall
from kvstore.node.replication.downtime import Downtime
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.replica_clock import FOLLOWED_PACE
from kvstore.node.replication.shard_clocks import ShardClocks
from kvstore.raft.messages import AppendRequest
from kvstore.store import deadlines, expiry
from kvstore.store.format import keys
from kvstore.store.kv.ops import EXPIRE_UNTIL, Expire, ExpireUntil
from kvstore.store.ops import OPS, DeclaredOp
from kvstore.store.write_batch import WriteBatch
from kvstore.types import Term
from tests.sim.planted.guards import Remove
from tests.sim.stages.script import N1, N2, N3, Edit, Script, with_timeouts
from tests.support.packed_queries import ask_packed

NODES = (N1, N2, N3)

SLOW: Edit = with_timeouts(
    tick_ms=500, heartbeat_ms=1000, election_ms_min=5_000, election_ms_max=10_000, lease_ms=2_000
)
"""Long timeouts, so that a simulated hour takes few events."""


def _put_with_ttl(script: Script, key: str, ttl_s: float) -> float:
    """Put a key with a TTL, and return the earliest time at which it may expire."""
    asked_at = script.world.now
    response = script.ask(N1, "PUT", f"/v1/kv/{key}?ttl={ttl_s}s", b"1")
    assert response.status in (200, 201), response
    return asked_at + ttl_s


def _time_of_death(script: Script, key: str, limit_s: float) -> float:
    """Run until the current leader has applied the key's removal, and return that time."""

    def is_gone() -> bool:
        leader = script.cluster.leader_of(script.cluster.shard_of(key))
        return leader is not None and _is_gone_at(leader.name)

    def _is_gone_at(name: Any) -> bool:
        return ask_packed(script.replica(name).machine, ["get", key.encode()]) is None

    script.run_until(is_gone, limit_s, f"{key} is gone")
    return script.world.now


# --- 42: an hour's TTL on an idle shard, and then failovers


def _kill_the_leader(script: Script) -> float:
    leader, lost_at = script.leader(), script.world.now
    assert leader is not None
    script.kill(leader)
    script.run_until(lambda: script.leader() not in (None, leader), 40.0, "another leader")
    lost_s = script.world.now - lost_at
    script.restart(leader)
    script.run(2.0)
    return lost_s * (1 - FOLLOWED_PACE / 1000)


def _transfer_around(script: Script) -> float:
    for name in (N2, N3, N1, N3):
        script.lead(name)
        script.run(2.0)
    return 0.0


def _kill_one_after_the_other(script: Script) -> float:
    return sum(_kill_the_leader(script) for _ in range(4))


def _lose_all_at_once(script: Script) -> float:
    lost_at = script.world.now
    script.cut_power(*NODES)
    script.run(30.0)
    script.restart(*NODES)
    script.run_until(script.cluster.has_all_leaders, 60.0, "a leader")
    return (script.world.now - lost_at - 30.0) * (1 - FOLLOWED_PACE / 1000)


FAILOVERS: dict[str, Callable[[Script], float]] = {
    "the leader dies": _kill_the_leader,
    "the leadership is handed around": _transfer_around,
    "four leaders die one after the other": _kill_one_after_the_other,
    "all nodes lose power": _lose_all_at_once,
}
"""Each failover returns the seconds by which it may lengthen a key's life, apart from a few ticks."""


def an_hour_on_an_idle_shard(fail_over: Callable[[Script], float]) -> None:
    script = Script(edit=SLOW)
    script.start()
    due_at = _put_with_ttl(script, "a", 3600.0)
    script.run(59 * 60)
    lengthened_s = fail_over(script)
    died_at = _time_of_death(script, "a", lengthened_s + 120.0)
    assert died_at >= due_at, f"{due_at - died_at} s early"
    assert died_at <= due_at + lengthened_s + 3.0, f"{died_at - due_at} s late"
    script.check()


def _send_no_clocks(patch: pytest.MonkeyPatch) -> None:
    """Make a new leader resume the shard clock from the last entry."""

    def run_clock(replica: Replica, now: float) -> None:
        if not replica.core.is_leader or replica.led_term is None:
            replica._clock.start(replica.machine.clock_ms, now)
        replica.core.clock_ms = int(replica.machine.clock_ms)

    patch.setattr(Replica, "run_clock", run_clock)
    patch.setattr(ShardClocks, "to_send", lambda clocks, number: {})
    patch.setattr(Downtime, "restore", lambda downtime, pairs: None)


def _log_no_clocks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardClocks, "sweep", lambda clocks: None)
    patch.setattr(Downtime, "restore", lambda downtime, pairs: None)


@pytest.mark.slow
@pytest.mark.parametrize("name", FAILOVERS)
def test_pitfall_42_a_ttl_of_an_hour_ends_at_one_hour_after_any_failovers(name: str) -> None:
    an_hour_on_an_idle_shard(FAILOVERS[name])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "remove"),
    [
        ("the leader dies", _send_no_clocks),
        ("the leadership is handed around", _send_no_clocks),
        ("four leaders die one after the other", _send_no_clocks),
        ("all nodes lose power", _log_no_clocks),
    ],
)
def test_pitfall_42_shows_without_clocks_heard_and_logged(
    name: str, remove: Remove, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove(monkeypatch)
    with pytest.raises(AssertionError):
        an_hour_on_an_idle_shard(FAILOVERS[name])


# --- 4: each change of leader starts the TTL again (etcd #9395 #17132 #13491)


def leaders_change_faster_than_keys_die() -> None:
    script = Script()
    script.start()
    due_at = {f"k{number}": _put_with_ttl(script, f"k{number}", 4.0 + number) for number in range(3)}
    for turn in range(8):
        script.lead(NODES[turn % 3])
    for key, due in due_at.items():
        died_at = _time_of_death(script, key, 8.0)
        assert due <= died_at <= due + 1.0 or died_at == script.world.now > due, (key, died_at - due)
    assert script.world.now <= max(due_at.values()) + 1.0, "a change of leader lengthened a life"
    script.check()


def _begin_deadlines_anew(patch: pytest.MonkeyPatch) -> None:
    """Make a new leader resume the shard clock from the last entry, as if no time had passed since."""
    _send_no_clocks(patch)


def test_pitfall_04_a_ttl_outlasts_many_changes_of_leader() -> None:
    leaders_change_faster_than_keys_die()


@pytest.mark.slow
def test_pitfall_04_shows_when_each_leader_begins_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    _begin_deadlines_anew(monkeypatch)
    with pytest.raises(AssertionError):
        leaders_change_faster_than_keys_die()


# --- 4, the other way: a leader that slept brings a clock that is ahead of its successor's


def a_leader_that_slept_knows_a_later_clock() -> None:
    """The successor learned the old leader's clock late, so its own clock is behind by that delay. Deadlines
    that the successor sets must not be compared with the old leader's clock."""
    script = Script()
    script.start()
    script.lead(N1)
    _put_with_ttl(script, "x", 600.0)
    faults = script.network.faults
    faults.delay_low = faults.delay_high = 0.3
    for name in (N2, N3):
        script.kill(name)
        script.restart(name)
        script.run(3.0)
    script.process(N1).runtime.paused_until = script.world.now + 6.0
    faults.delay_low, faults.delay_high = 0.0002, 0.002
    script.run_until(lambda: script.leader() not in (None, N1), 5.5, "another leader")
    leader = script.leader()
    assert leader is not None
    asked_at = script.world.now
    assert script.ask(leader, "PUT", "/v1/kv/a?ttl=9s", b"1").status in (200, 201)
    script.run(7.0)
    script.lead(N1)
    died_at = _time_of_death(script, "a", 8.0)
    assert died_at >= asked_at + 9.0, f"{asked_at + 9.0 - died_at} s early"
    assert died_at <= asked_at + 9.8
    script.check()


def _go_by_the_highest_clock(patch: pytest.MonkeyPatch) -> None:
    def hear(replica: Replica, clock_ms: int, term: Term, now: float) -> None:
        replica.restore_clock(clock_ms, now)

    def run(replica: Replica, now: float) -> None:
        replica.restore_clock(max(replica.core.clock_ms, replica.machine.clock_ms), now)
        replica.core.clock_ms = replica.stamp_ms(now)

    patch.setattr(Replica, "hear_clock", hear)
    patch.setattr(Replica, "run_clock", run)
    patch.setattr("kvstore.node.replication.replica_clock.FOLLOWED_PACE", 1000)


@pytest.mark.slow
def test_pitfall_04_a_leader_that_slept_brings_no_clock_of_its_own() -> None:
    a_leader_that_slept_knows_a_later_clock()


@pytest.mark.slow
def test_pitfall_04_shows_when_the_highest_clock_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    _go_by_the_highest_clock(monkeypatch)
    with pytest.raises(AssertionError, match="early"):
        a_leader_that_slept_knows_a_later_clock()


# --- 4, clock drift: a follower that was cut off for long has its own shard clock


def a_quick_crystal_was_cut_off() -> None:
    """Seed 219: a cut-off follower measures the silence with its fast machine clock, so its shard clock gets
    ahead of the leader's. Then it becomes leader."""
    script = Script()
    script.cluster.machines[N2].clock_rate = 1.03
    script.start()
    script.lead(N1)
    due_at = _put_with_ttl(script, "a", 24.0)
    script.run(0.5)
    script.cut(N1, N2)
    script.run(20.0)
    script.kill(N1)
    killed_at = script.world.now
    script.lead(N2)
    died_at = _time_of_death(script, "a", 8.0)
    # A shard's clock runs at the rate of its leader's. Only what n2 has gained as a follower must not count.
    earliest = killed_at + (due_at - killed_at) / script.cluster.machines[N2].clock_rate
    assert died_at >= earliest, f"{earliest - died_at} s early"
    assert died_at <= due_at + 20.0 * (1 - FOLLOWED_PACE / 1000) + 2.0
    script.restart(N1)
    script.check()


@pytest.mark.slow
def test_pitfall_04_a_fast_clock_expires_nothing_early() -> None:
    a_quick_crystal_was_cut_off()


# --- 3: a leader that slept expires a key that was renewed meanwhile (etcd #15247 #12528)


def a_leader_sleeps_while_another_renews() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    due_at = _put_with_ttl(script, "a", 3.0)
    script.run(1.0)
    script.process(N1).runtime.paused_until = script.world.now + 5.0
    script.run_until(lambda: script.leader() not in (None, N1), 4.5, "another leader")
    while script.world.now < due_at + 3.0:
        renewed = script.ask(N2, "PUT", "/v1/kv/a?ttl=3s", b"2")
        assert renewed.status == 200, f"the key had gone: {renewed}"
        script.run(0.2)
    script.check()


def _expire_by_the_proposer_s_opinion(patch: pytest.MonkeyPatch) -> None:
    """Let the proposer decide what expires, and forward its command to the new leader."""

    def apply_expire(batch: WriteBatch, op: Expire) -> Any:
        for record_key, _ in list(batch.scan(keys.DEADLINE, keys.DEADLINE_END))[: op.limit]:
            expiry._expire_key(batch, *deadlines.parts(record_key)[::2])
        return [0, batch.revision, 1, False]

    def unpinned(shard: Any, command: bytes, deadline: float, done: Any) -> WriteCall:
        return WriteCall(shard, deadline, done, command=command, identified=True)

    patch.setitem(OPS, EXPIRE_UNTIL, DeclaredOp(ExpireUntil, apply_expire))
    patch.setattr(node_expiry, "pinned_call", unpinned)


def test_pitfall_03_a_leader_that_slept_expires_nothing_that_was_renewed() -> None:
    a_leader_sleeps_while_another_renews()


@pytest.mark.slow
def test_pitfall_03_shows_when_the_proposer_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    _expire_by_the_proposer_s_opinion(monkeypatch)
    with pytest.raises(AssertionError, match="the key had gone"):
        a_leader_sleeps_while_another_renews()


# --- 40: a replica's own clock hides a key, and a failover brings it back


def what_is_overdue_is_there_until_an_entry_removes_it() -> None:
    script = Script()
    script.start()
    script.lead(N1)
    _put_with_ttl(script, "a", 1.0)
    # Drop the expiry entry. The leader knows that the key is due, but must still return it.
    script.sift(lambda source, target, message: not (type(message) is AppendRequest and message.entries))
    script.run(1.5)
    assert script.value(N1, "a") == "1", "what is there for a write is there for a read"
    script.kill(N1)
    script.mend()
    script.run_until(lambda: script.leader() not in (None, N1), 15.0, "another leader")
    script.run(2.0)
    assert script.value(N2, "a") is None
    assert script.ask(N3, "PUT", "/v1/kv/a", b"2", {"If-None-Match": "*"}).status == 201
    script.check()


def _hide_what_is_overdue(patch: pytest.MonkeyPatch) -> None:
    """Report a key as absent as soon as it is due by the replica's own clock."""
    serve = Replica.serve

    def hide(replica: Replica, call: ReadCall, staleness_s: float | None = None) -> None:
        done = call.done

        def filtered(answer: Any, error: BaseException | None) -> None:
            assert done is not None
            item = answer.value if answer is not None and call.query.NAME == "get" else None
            deadline_ms = item and item.deadline_ms
            if deadline_ms is not None and deadline_ms <= replica.known_clock_ms:
                answer = ReadAnswer(answer.shard, None, answer.clock_ms, answer.staleness_s)
            done(answer, error)

        call.done = filtered
        serve(replica, call, staleness_s)

    patch.setattr(Replica, "serve", hide)


def test_pitfall_40_existence_is_what_entries_say() -> None:
    what_is_overdue_is_there_until_an_entry_removes_it()


@pytest.mark.slow
def test_pitfall_40_shows_when_a_clock_hides_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    _hide_what_is_overdue(monkeypatch)
    with pytest.raises(AssertionError, match="is there for a write"):
        what_is_overdue_is_there_until_an_entry_removes_it()
