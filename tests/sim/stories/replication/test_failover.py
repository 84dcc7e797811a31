"""A leader whose links go down is replaced as soon as no lease relies on its followers, and no sooner."""

import pytest
from msgspec.structs import replace

from kvstore.node.replication.leader_lease import IN_USE_S
from kvstore.raft.messages import Heartbeat, VoteRequest
from kvstore.wire import peer
from kvstore.wire.peer import RaftMessages
from tests.sim.stages.script import N1, N2, N3, SHARD, Script, with_timeouts
from tests.support.shares import few

JSON = {"Content-Type": "application/json"}
CHECK = b'{"limits": [{"name": "once", "subject": "ann", "rate": 1, "period": "hour"}]}'
USES = {
    "lease reads": ("GET", "/v1/kv/a?consistency=lease"),
    "cache": ("GET", "/v1/caches/pages/home"),
    "limit": ("POST", "/v1/limits/check", CHECK, JSON),
}
LONG_LEASE = with_timeouts(lease_ms=700)


def led_by_n1(**shape) -> Script:
    script = Script(**shape)
    script.start()
    script.lead(N1, *range(shape.get("shards", 1)))
    assert script.put(N1, "a", "old").status == 201
    return script


def use_lease(script: Script, seconds: float, use: str = "lease reads") -> list[bool]:
    """Call n1 every 20 ms. Return for each call whether it found a lease."""
    held = []
    for _ in range(round(seconds / 0.02)):
        held.append(script.replica(N1).holds_lease(script.process(N1).runtime.now()))
        script.send(N1, *USES[use])
        script.run(0.02)
    return held


def gap_after_kill(script: Script) -> float:
    script.kill(N1)
    killed_at = script.world.now
    assert script.put(N2, "a", "new").status == 200
    script.check()
    return script.world.now - killed_at


def reset_links_of_n1(script: Script, down_s: float = 10.0) -> None:
    for name in (N2, N3):
        script.cluster.reset_links(N1, name, down_s)


def assert_no_stale_read(script: Script) -> None:
    """Write at the next leader as soon as there is one, and then read at n1, which is cut off."""
    script.run_until(lambda: script.leader() in (N2, N3), 4.0, "another leader")
    assert script.put(script.leader(), "a", "new").status == 200
    read = script.send(N1, *USES["lease reads"])
    script.run(0.01)
    assert read.status != 200, "stale read"
    script.check()


# ---- the gap


@pytest.mark.parametrize("seed", few(range(4), 1))
@pytest.mark.parametrize("is_quiescent", [False, True])
def test_without_a_lease_in_use_only_the_redial_is_awaited(seed: int, is_quiescent: bool) -> None:
    script = led_by_n1(seed=seed)
    if is_quiescent:
        script.run_until(lambda: script.replica(N2).quiescent_since is not None, 3.0, "n2 quiesces")
    script.run(0.01 + 0.013 * seed)
    assert gap_after_kill(script) < 0.14


@pytest.mark.parametrize("seed", few(range(4), 1))
@pytest.mark.parametrize("use", USES)
def test_a_lease_in_use_never_lapses_and_keeps_the_gap_short(seed: int, use: str) -> None:
    script = led_by_n1(seed=seed)
    assert script.ask(N1, "PUT", "/v1/caches/pages", b'{"capacity":"64KiB"}').status == 200
    assert all(use_lease(script, 1.0 + 0.02 * seed, use)[2:])
    assert gap_after_kill(script) < 0.21


def test_a_lease_grows_with_the_round_trip() -> None:
    script = led_by_n1()
    script.network.faults.delay_low, script.network.faults.delay_high = 0.08, 0.1
    use_lease(script, 0.6)
    assert all(use_lease(script, 1.0))


def test_a_set_length_stays_in_force_while_the_lease_is_used() -> None:
    script = led_by_n1(edit=LONG_LEASE)
    use_lease(script, 0.02)
    assert script.replica(N1).lease.until - script.process(N1).runtime.now() == pytest.approx(0.7, abs=0.03)
    assert 0.7 < gap_after_kill(script) < 0.85


def test_a_lease_that_is_no_longer_used_costs_nothing() -> None:
    script = led_by_n1(edit=LONG_LEASE)
    use_lease(script, 0.1)
    script.run(IN_USE_S + 0.8)
    assert script.replica(N1).core.quiet
    script.put(N1, "b", "1")
    script.run(0.01)
    assert gap_after_kill(script) < 0.14


@pytest.mark.slow
def test_the_shards_of_a_dead_node_are_shared_out_in_one_term_each() -> None:
    script = led_by_n1(shards=4)
    script.run(0.01)
    terms = [script.replica(N2, shard).core.term + 1 for shard in range(4)]
    script.kill(N1)
    script.run(0.14)
    assert [script.leader(shard) for shard in range(4)] == [N2, N3, N2, N3]
    script.run(1.5)
    assert [script.replica(N2, shard).core.term for shard in range(4)] == terms


def test_the_second_voter_takes_over_if_the_first_lacks_an_entry() -> None:
    script = led_by_n1()
    script.cut(N1, N2)
    script.put(N1, "b", "1")
    assert gap_after_kill(script) < 0.25
    assert script.leader() == N3


@pytest.mark.slow
def test_a_failed_election_is_repeated_before_an_election_timeout() -> None:
    script = led_by_n1()
    term = script.replica(N1).core.term + 1
    script.sift(lambda _, __, sent: type(sent) is not VoteRequest or sent.is_pre_vote or sent.term > term)
    assert gap_after_kill(script) < 0.5
    assert script.replica(N2).core.term > term


# ---- a leader that is alive


@pytest.mark.slow
def test_links_that_are_dialled_again_at_once_depose_no_leader() -> None:
    script = led_by_n1()
    term = script.replica(N1).core.term
    for _ in range(10):
        reset_links_of_n1(script, 0.05)
        script.run(0.315)
    assert script.replica(N1).led_term == term, "the leader was deposed"


@pytest.mark.slow
def test_one_follower_without_a_link_deposes_no_leader() -> None:
    script = led_by_n1()
    term = script.replica(N1).core.term
    script.cluster.reset_links(N1, N2, 1.5)
    script.run(2.0)
    assert script.replica(N1).led_term == term
    assert script.value(N2, "a") == "old"


def test_a_message_that_names_no_promise_gets_the_whole_one() -> None:
    script = led_by_n1()
    script.network.sift = lambda _source, _target, message: (
        replace(message, promise_ms=None) if isinstance(message, RaftMessages) else message
    )
    use_lease(script, 0.02)
    reset_links_of_n1(script)
    assert_no_stale_read(script)


@pytest.mark.slow
def test_reset_links_shorten_no_promise() -> None:
    script = led_by_n1()
    use_lease(script, 0.02)
    reset_links_of_n1(script)
    assert_no_stale_read(script)


def test_followers_keep_a_promise_that_is_longer_than_their_own_leases() -> None:
    script = Script()
    script.cluster.machines[N1].config = LONG_LEASE(script.cluster.config)
    script.start()
    script.lead(N1)
    script.put(N1, "a", "old")
    assert use_lease(script, 0.1)[-1]
    reset_links_of_n1(script)
    assert_no_stale_read(script)


@pytest.mark.slow
def test_a_promise_outlasts_the_lease_of_a_leader_with_a_slow_clock() -> None:
    script = Script(edit=LONG_LEASE)
    script.cluster.machines[N1].clock_rate = 0.91
    script.start()
    script.lead(N1)
    script.put(N1, "a", "old")
    use_lease(script, 0.1)
    reset_links_of_n1(script)
    assert_no_stale_read(script)


@pytest.mark.slow
def test_a_clock_that_jumps_shortens_no_promise() -> None:
    script = led_by_n1(edit=LONG_LEASE)
    use_lease(script, 0.1)
    reset_links_of_n1(script)
    for name in (N2, N3):
        script.process(name).runtime.offset += 10.0
    assert_no_stale_read(script)


def test_an_answer_to_a_later_round_promises_enough_for_a_lost_one() -> None:
    script = led_by_n1(edit=LONG_LEASE)
    script.cut(N1, N2, N3)
    use_lease(script, 0.02)
    script.run(IN_USE_S)
    script.mend()
    runtime = script.process(N1).runtime
    script.run_until(
        lambda: script.replica(N1).holds_lease(runtime.now()), 0.2, "the lost rounds give a lease"
    )
    reset_links_of_n1(script)
    assert_no_stale_read(script)


def test_a_late_message_shortens_no_promise() -> None:
    script = led_by_n1(edit=LONG_LEASE)
    use_lease(script, 0.1)
    core = script.replica(N1).core
    for name in (N2, N3):
        old = Heartbeat(core.me, script.replica(name).me, core.term, core.commit, 1)
        script.network.inject(N1, name, peer.RaftMessages(SHARD, (old,), promise_ms=1))
    reset_links_of_n1(script)
    assert_no_stale_read(script)


def test_a_promise_between_two_resets_is_kept() -> None:
    script = led_by_n1(edit=LONG_LEASE)
    use_lease(script, 0.1)
    reset_links_of_n1(script, 0.1)
    use_lease(script, 0.6)
    reset_links_of_n1(script)
    assert_no_stale_read(script)


def test_a_restarted_follower_is_not_released_from_a_promise_that_it_forgot() -> None:
    script = led_by_n1(edit=LONG_LEASE)
    script.run(0.1)
    script.cluster.reset_links(N1, N3, 10.0)
    use_lease(script, 0.02)
    script.cluster.reset_links(N1, N2, 10.0)
    script.kill(N2)
    script.restart(N2)
    replicas = script.process(N2).node.host.replicas
    script.run_until(lambda: SHARD in replicas and not replicas[SHARD].core.is_waiting, 0.2, "n2 takes part")
    core = script.replica(N1).core
    old = Heartbeat(core.me, script.replica(N2).me, core.term, core.commit, 1)
    script.network.inject(N1, N2, peer.RaftMessages(SHARD, (old,), promise_ms=0))
    assert_no_stale_read(script)


# ---- two feature levels
