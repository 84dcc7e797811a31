"""A node without a replica serves its clients through another node, also when that freezes or floods it."""

import pytest

from kvstore.node.replication.routing import held_reads
from kvstore.wire import peer
from kvstore.wire.link_messages import Relayed
from tests.sim.stages.script import SHARD, Script

VALUE = "v" * 20_000


def with_outsider():
    script = Script(nodes=4)
    script.start()
    script.run(3.0)
    (outsider,) = (
        name for name, each in script.cluster.processes.items() if SHARD not in each.node.host.replicas
    )
    assert script.put(outsider, "k", VALUE).status == 201
    return script, outsider


def burst(script, outsider):
    script.network.outbox_bytes_max = 10 * len(VALUE)
    calls = [script.send(outsider, "GET", "/v1/kv/k") for _ in range(50)]
    calls.append(script.send(outsider, "PUT", "/v1/kv/other", b"1"))
    script.run_until(lambda: all(call.is_done for call in calls), 6.0, "all calls end")
    return [call.status for call in calls]


def test_a_lone_read_finds_the_successor_of_a_silent_leader():
    script, outsider = with_outsider()
    old = script.leader()
    script.part(old)
    # The new leader does not report itself.
    script.network.sift = lambda _, __, message: None if type(message) is peer.ShardReports else message
    read = script.send(outsider, "GET", "/v1/kv/k")
    script.run_until(lambda: script.leader() not in (None, old), 4.0, "another node leads")
    script.run_until(lambda: read.is_done, 0.5, "the read follows the leader")
    assert read.status == 200


def test_a_read_is_sent_again_when_the_link_that_lost_its_reply_is_back():
    script, outsider = with_outsider()
    script.network.sift = lambda source, target, message: None if type(message) is Relayed else message
    script.network.reset(script.leader(), outsider, 0.2)
    read = script.send(outsider, "GET", "/v1/kv/k")
    script.run(0.2)
    assert not read.is_done
    script.process(script.leader()).dial(script.process(outsider))
    script.run_until(lambda: read.is_done, 0.3, "the read is sent again")
    assert read.status == 200


@pytest.mark.slow
@pytest.mark.parametrize(("headers", "status"), [({"Idempotency-Key": "once"}, 201), ({}, 504)])
def test_a_write_whose_reply_was_lost_is_sent_again_only_with_an_identity(headers, status):
    script, outsider = with_outsider()
    script.network.reset(script.leader(), outsider, 0.2)
    write = script.send(outsider, "PUT", "/v1/kv/new", b"1", headers)
    script.run(0.2)
    script.process(script.leader()).dial(script.process(outsider))
    script.run_until(lambda: write.is_done, 6.0, "the write ends")
    assert write.status == status


def test_a_node_without_a_replica_does_not_believe_that_it_leads():
    script, outsider = with_outsider()
    script.process(outsider).node.router.hear_leader(SHARD, outsider)
    assert script.put(outsider, "k", "1").status == 200


@pytest.mark.slow
def test_probes_end_with_the_call_that_they_serve():
    script, outsider = with_outsider()
    script.part(outsider)
    assert script.get(outsider, "k").status >= 500
    sent = []
    script.network.sift = lambda source, target, message: sent.append(message) or message
    script.run(3.0)
    assert not [each for each in sent if isinstance(each, peer.ForwardRead) and each.shard == SHARD]


@pytest.mark.slow
def test_large_answers_wait_for_room_on_the_link():
    assert burst(*with_outsider()) == [200] * 50 + [201], "replies are lost"


def delete_at_once(script, outsider):
    for number in range(30):
        assert script.put(outsider, f"k{number}", VALUE).status == 201
    script.network.outbox_bytes_max = 10 * len(VALUE)
    return [script.send(outsider, "DELETE", f"/v1/kv/k{number}?prev=1") for number in range(30)]


def test_large_answers_to_writes_outlast_a_full_link():
    script, outsider = with_outsider()
    calls = delete_at_once(script, outsider)
    script.run_until(lambda: all(call.is_done for call in calls), 6.0, "all calls end")
    assert all(VALUE.encode() in call.response.body for call in calls), "replies are lost"
    assert script.process(script.leader()).node.router.budget.used_bytes == 0


def test_a_large_read_does_not_wait_behind_the_answers_to_writes():
    script, outsider = with_outsider()
    calls, transport = delete_at_once(script, outsider), script.process(script.leader()).node.host.transport
    transport.room_bytes = lambda node, lane: 0
    script.run(0.5)
    read = script.send(outsider, "GET", "/v1/kv/k")
    script.run(0.5)
    del transport.room_bytes
    script.run_until(lambda: sum(call.is_done for call in calls) > 20, 1.0, "most writes end")
    assert read.is_done


def test_answers_for_a_link_that_stays_full_are_bounded_and_end_at_their_deadline():
    script, outsider = with_outsider()
    calls, leader = delete_at_once(script, outsider), script.process(script.leader()).node
    leader.host.transport.room_bytes = lambda node, lane: 0
    budget = leader.router.budget
    budget.bytes_max = 8 * len(VALUE)
    script.run(1.0)
    assert 0 < budget.used_bytes <= 6 * len(VALUE)
    script.run(4.5)
    assert ({call.status for call in calls}, budget.used_bytes) == ({200, 504}, 0)


def test_an_expired_answer_does_not_stay_behind_one_with_a_later_deadline():
    script, outsider = with_outsider()
    assert script.put(outsider, "brief", VALUE).status == 201
    leader = script.process(script.leader()).node
    script.network.outbox_bytes_max = len(VALUE) // 2
    leader.host.transport.room_bytes = lambda node, lane: 0
    for key, timeout in ("k", "60s"), ("brief", "1s"):
        script.send(outsider, "DELETE", f"/v1/kv/{key}?prev=1", headers={"KV-Timeout": timeout})
        script.run(0.3)
    assert leader.router.budget.used_bytes // len(VALUE) == 2
    script.run(1.0)
    assert leader.router.budget.used_bytes // len(VALUE) == 1


def test_large_reads_beyond_the_bound_are_refused(monkeypatch):
    monkeypatch.setattr(held_reads, "HELD_READS_MAX", 5)
    assert {*burst(*with_outsider())} == {200, 201, 429}


@pytest.mark.slow
@pytest.mark.parametrize("is_moved", [False, True])
def test_a_held_read_is_answered_from_the_newest_state(is_moved):
    script, outsider = with_outsider()
    old = script.leader()
    script.process(old).node.host.transport.room_bytes = lambda node, lane: room
    room = 0
    read = script.send(outsider, "GET", "/v1/kv/k")
    script.run(0.1)
    assert not read.is_done
    assert script.put(old, "k", "new").status == 200
    if is_moved:
        script.lead(min({*script.cluster.processes} - {old, outsider}))
    room = 1
    script.run_until(lambda: read.is_done, 0.3, "the read runs again")
    assert read.response.body == b"new"
