"""Optimizations must not break correctness: each schedule passes, and fails with its planted bug."""

import pytest

from kvstore.base.runtime.batching import HOLD_S, WRITES_MIN
from kvstore.raft.messages import AppendReply, AppendRequest, Heartbeat, VoteRequest
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.stages.script import N1, N2, N3, Script, with_timeouts
from tests.support.shares import few

N4, N5 = NodeId("n4"), NodeId("n5")


def led_by_n1(**shape) -> Script:
    script = Script(**shape)
    script.start()
    script.lead(N1, *range(shape.get("shards", 1)))
    assert script.put(N1, "a", "old").status == 201
    script.run(0.5)
    return script


def write_at_the_next_leader(script: Script, names) -> None:
    def leaders():
        return [name for name in names if script.replica(name).core.has_committed_in_term]

    script.run_until(lambda: bool(leaders()), 4.0, "another leader")
    assert script.put(leaders()[0], "a", "new").status == 200


def assert_no_stale_read(script: Script, name: NodeId, query: str = "") -> None:
    read = script.send(name, "GET", f"/v1/kv/a{query}")
    script.run(0.03)
    assert read.status != 200 or read.response.body == b"new", "stale read"


@pytest.mark.slow
def test_followers_of_the_next_term_confirm_no_read_of_a_deposed_leader() -> None:
    script = led_by_n1()
    script.process(N1).runtime.paused_until = script.world.now + 5.0
    script.part(N1)
    write_at_the_next_leader(script, (N2, N3))
    script.world.run_until(script.process(N1).runtime.paused_until)
    script.mend()
    # Only the follower answers. The new leader's answer would end the request if it came first.
    script.part(N1, next(name for name in (N2, N3) if script.replica(name).led_term))
    script.sift(lambda source, target, message: target != N1)
    assert script.replica(N1).led_term is not None, "n1 does not know yet"
    assert_no_stale_read(script, N1)


def test_a_follower_gets_no_read_index_before_its_leaders_first_commit() -> None:
    script = led_by_n1()
    new = script.replica(N1).core.last_index + 1
    script.sift(lambda _, __, sent: not (isinstance(sent, AppendRequest | Heartbeat) and sent.commit >= new))
    assert script.put(N1, "a", "new").status == 200
    script.kill(N1)
    script.sift(
        lambda source, _, sent: (
            source == N2 if isinstance(sent, VoteRequest) else not isinstance(sent, AppendReply)
        )
    )
    script.run_until(lambda: script.replica(N3).core.leader == "n2/1", 10.0, "n3 follows n2")
    assert script.replica(N2).core.commit < new
    assert_no_stale_read(script, N3)


@pytest.mark.slow
def test_two_of_five_that_are_cut_off_together_confirm_no_read() -> None:
    script = led_by_n1(nodes=5, replication=5)
    for name in (N1, N2):
        script.process(name).runtime.paused_until = script.world.now + 5.0
        script.part(name, N3, N4, N5)
    write_at_the_next_leader(script, (N3, N4, N5))
    script.world.run_until(script.process(N1).runtime.paused_until)
    assert script.replica(N1).led_term is not None, "n1 does not know yet"
    assert_no_stale_read(script, N1)
    assert_no_stale_read(script, N2)


def test_followers_honour_the_lease_when_their_links_are_reset() -> None:
    script = led_by_n1(edit=with_timeouts(lease_ms=700))
    assert script.value(N1, "a", "lease") == "old"
    script.network.astray |= {pair for name in (N2, N3) for pair in ((N1, name), (name, N1))}
    write_at_the_next_leader(script, (N2, N3))
    assert_no_stale_read(script, N1, "?consistency=lease")


def test_a_quiescent_leader_that_is_cut_off_steps_down() -> None:
    script = led_by_n1()
    script.run_until(lambda: script.replica(N1).quiescent_since is not None, 3.0, "the leader quiesces")
    script.part(N1)
    script.run(2.1)
    assert script.replica(N1).led_term is None, "it still leads"


def test_a_batch_that_is_stuck_in_one_shard_holds_up_no_other() -> None:
    script = led_by_n1(shards=2)
    stuck, healthy = (
        next(key for key in "bcdefgh" if script.cluster.shard_of(key) == shard) for shard in (0, 1)
    )
    script.network.sift = lambda source, target, message: (
        None if isinstance(message, peer.RaftMessages) and message.shard == 0 else message
    )
    for _ in range(WRITES_MIN):
        script.send(N2, "PUT", f"/v1/kv/{stuck}", b"1")
    script.run(0.001)
    write = script.send(N2, "PUT", f"/v1/kv/{healthy}", b"1")
    script.run(HOLD_S + 0.02)
    assert write.status == 201, "it is held up"


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("idle_s", few([0.0, 3.0], 1))
def test_writes_go_on_soon_after_the_first_leaders_process_has_died(seed: int, idle_s: float) -> None:
    script = Script(seed=seed)
    script.start()
    script.run(1.5)
    leader = script.leader()
    other = next(name for name in (N1, N2, N3) if name != leader)
    script.put(other, "a", "old")
    script.run(idle_s)
    script.kill(leader)
    killed_at = script.world.now
    assert script.put(other, "a", "new").status == 200
    assert script.world.now - killed_at < 0.25
    script.check()
