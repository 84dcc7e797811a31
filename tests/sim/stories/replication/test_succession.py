"""Who leads beside a replica that has the whole log, and needs long to apply it."""

from unittest.mock import patch

import pytest

from kvstore.node.watch.source import ChangeSource
from kvstore.raft.messages import TimeoutNow
from kvstore.server.process import HAND_OVER_S
from kvstore.types import META_SHARD
from tests.sim.stages.script import N1, N2, N3, SHARD, Script
from tests.sim.world import slow_apply

VALUE = "v" * 1000
BACKLOG_S = 40


def started():
    script = Script()
    script.start()
    script.run(2.0)
    script.lead(N1, SHARD, META_SHARD)
    return script


def with_backlog(*slow):
    """The writes end at once, so the shard becomes quiet before a follower lags."""
    script = started()
    for name in slow:
        slow_apply.slow_down(script.process(name), len(VALUE))
    script.fill(N1, BACKLOG_S, value=VALUE)
    script.run(3.0)
    return script


def stop(script, name):
    script.process(name).node.transfers.hand_over()
    script.run(HAND_OVER_S)
    script.kill(name)


def check_a_stop_picks_the_fit_follower(slow, fit):
    script = with_backlog(slow)
    term = script.replica(N1).core.term
    stop(script, N1)
    assert (script.leader(), script.replica(fit).core.term) == (fit, term + 1), "the slow one has led"
    assert script.put(fit, "a", "1", KV_Timeout="300ms").status == 201


@pytest.mark.parametrize(("slow", "fit"), [(N2, N3), pytest.param(N3, N2, marks=pytest.mark.slow)])
def test_a_leader_that_stops_picks_the_follower_that_keeps_up(slow, fit):
    check_a_stop_picks_the_fit_follower(slow, fit)


@pytest.mark.parametrize(("slow", "fit"), [(N2, N3), (N3, N2)])
def test_after_a_death_even_the_first_write_is_answered_soon_whoever_wins(slow, fit):
    script = with_backlog(slow)
    script.kill(N1)
    script.run(0.01)
    assert script.put(fit, "a", "1", KV_Timeout="1s").status == 201
    assert script.leader() == fit
    script.check()


@pytest.mark.slow
def test_a_slow_replica_with_the_longest_log_wins_and_passes_it_on():
    script = with_backlog(N2)
    script.part(N3, N1)
    script.put(N1, "only", "here")
    script.kill(N1)
    script.run_until(lambda: script.leader() == N2, 3.0, "it wins")
    script.run_until(lambda: script.leader() == N3, 0.5, "it hands over")
    assert script.value(N3, "only") == "here"


@pytest.mark.slow
def test_the_backlog_of_a_restart_is_not_waited_for():
    script = with_backlog(N2)
    script.part(N3, N1)
    script.put(N1, "only", "here")
    script.kill(N1, N2)
    script.restart(N2)
    slow_apply.slow_down(script.process(N2), len(VALUE))
    script.run_until(lambda: script.leader() == N2, 5.0, "it wins")
    script.run_until(lambda: script.leader() == N3, 0.5, "it hands over")


@pytest.mark.slow
def test_equally_slow_replicas_do_not_pass_the_leadership_around():
    script = with_backlog(N2, N3)
    term = script.replica(N1).core.term
    script.kill(N1)
    script.run(15.0)
    assert script.replica(script.leader()).core.term == term + 1, "the leadership is passed around"


@pytest.mark.slow
@pytest.mark.parametrize("flaw", ["damaged", "full"])
def test_a_slow_replica_ranks_above_a_flawed_one(flaw):
    script = with_backlog(N2)
    if flaw == "damaged":
        for name in (N1, N2):
            script.replica(name).peer_health.note_damaged(script.replica(N3).me, tick=1 << 30)
    else:
        script.cluster.machines[N3].files.capacity_bytes = 200 << 20
    script.run(2.0)
    term = script.replica(N1).core.term
    stop(script, N1)
    script.run(3.0)
    assert (script.leader(), script.replica(N2).core.term) == (N2, term + 1)


@pytest.mark.slow
def test_a_request_gives_a_slow_replica_the_leadership_only_when_it_has_caught_up():
    script = with_backlog(N2)
    term = script.replica(N1).core.term
    script.process(N1).node.transfers.ask(SHARD, N2)
    script.run(1.0)
    assert script.replica(N1).led_term == term
    slow_apply.recover(script.process(N2))
    script.run(1.0)
    assert script.replica(N1).core.quiet
    script.lead(N2)


@pytest.mark.slow
def test_a_node_that_has_stopped_keeps_no_shard_awake_and_can_lead_again():
    script = started()
    stop(script, N1)
    script.run(3.0)
    assert script.replica(script.leader()).core.quiet
    script.restart(N1)
    script.run(3.0)
    script.lead(N1)


@pytest.mark.slow
def test_a_leader_whose_tablet_hangs_hands_over_after_the_default_timeout():
    script = started()
    with patch.object(script.replica(N1).machine.engine, "is_stalled", lambda: True):
        script.send(N1, "PUT", "/v1/kv/a", b"1")
        script.run(4.0)
        assert script.leader() == N1
        script.run(2.0)
        assert script.put(N2, "b", "2", KV_Timeout="300ms").status == 201


@pytest.mark.slow
def test_writes_enter_the_log_between_transfers_that_fail():
    script = with_backlog(N2)
    script.part(N3, N1)
    script.put(N1, "only", "here")
    script.sift(lambda _source, _target, message: not isinstance(message, TimeoutNow))
    script.kill(N1)
    script.run_until(lambda: script.leader() == N2, 3.0, "it wins")
    script.put(N2, "a", "1")
    assert script.value(N3, "a") == "1"


@pytest.mark.parametrize("fate", ["hangs", "is cut off"])
def test_a_follower_that_lags_answers_stale_reads_without_its_leader(fate):
    script = with_backlog(N3)
    if fate == "hangs":
        script.process(N1).runtime.paused_until = script.world.now + 60
    else:
        script.part(N3)
    assert script.get(N3, "k0", "stale", KV_Timeout="200ms").status == 200


def test_it_leaves_its_watches_to_the_leader():
    script = with_backlog(N3)
    script.put(N1, "a", "1")
    pages = []
    source = ChangeSource(SHARD, script.process(N3).node.router, script.process(N3).runtime)
    source.read(script.replica(N1).machine.revision, {}, lambda page, _: pages.append(page), wait=False)
    script.run(0.1)
    assert pages
    assert pages[0] is not None
