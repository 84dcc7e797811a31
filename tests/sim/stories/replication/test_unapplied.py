"""A replica whose tablet takes no writes, while its log does."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.node.replication import unapplied
from kvstore.node.replication.succession import Succession
from kvstore.raft.messages import AppendRequest
from tests.sim.stages.script import N1, N2, N3, Script

VALUE = "v" * 20_000
BOUND = 10 * len(VALUE)


def started(shards=1):
    # Without a kept log, a follower's bound is that of its memory.
    script = Script(
        shards=shards,
        edit=lambda config: replace(config, storage=replace(config.storage, kept_log_bytes_max=0)),
    )
    script.start()
    script.lead(N1, *range(shards))
    return script


@contextmanager
def stalled(script):
    engine = script.replica(N3).machine.engine
    with patch.object(engine, "is_stalled", lambda: True), patch.object(unapplied, "BYTES_MAX", BOUND):
        yield


def put_many(script, count=40, shard=0):
    key = script.cluster.key_in(script.replica(N1, shard).shard, "k")
    for _ in range(count):
        assert script.put(N1, key, VALUE).status < 300


def test_it_stops_at_the_bound():
    script = started()
    with stalled(script):
        put_many(script)
    assert BOUND < script.replica(N3).core.log.bytes_held < BOUND + 3 * len(VALUE), "the backlog has no bound"


@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_it_catches_up_later(needs_snapshot):
    script = started()
    leader, follower = script.replica(N1), script.replica(N3)
    machine = follower.machine
    with stalled(script):
        put_many(script)
        if needs_snapshot:
            leader.core.compact(leader.core.applied_index)
    script.run_until(lambda: follower.machine.applied == leader.machine.applied, 5.0, "it catches up")
    assert (follower.machine is not machine) == needs_snapshot
    script.check()


def test_it_keeps_its_leader_and_confirms_reads_while_writes_wait_for_it():
    script = started()
    script.put(N1, "a", "1")
    term, sent = script.replica(N1).core.term, []
    with stalled(script):
        put_many(script)
        script.kill(N2)
        script.sift(lambda _source, target, message: target != N3 or not sent.append(message))
        put = script.send(N1, "PUT", "/v1/kv/a", b"2")
        for _ in range(30):
            script.run(0.1)
            assert script.value(N1, "a") == "1"
        assert not put.is_done
        assert sum(len(each.entries) for each in sent if isinstance(each, AppendRequest)) <= 1
    script.run(0.5)
    assert (put.status, script.replica(N1).core.term) == (200, term)


def test_as_a_leader_it_keeps_further_writes_out_of_its_log():
    script = started()
    script.lead(N3)
    with stalled(script), patch.object(Succession, "hand_over_if_slow"):
        statuses = [script.put(N1, f"k{number}", VALUE).status for number in range(12)]
    assert statuses == [504] + [429] * 11
    assert script.values(N1, ["k0", "k1"]) == {"k0": VALUE, "k1": None}
    put_many(script, 1)


def test_other_shards_of_its_node_go_on():
    script = started(shards=2)
    with stalled(script):
        put_many(script)
        script.kill(N2)
        put_many(script, shard=1)
