"""Calls go around a broken link, silent connections are replaced, and a stuck leader steps down."""

from itertools import permutations

import pytest

from kvstore.base.runtime.protocols import Lane
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.server.scrape import fill_peers
from kvstore.types import NodeId
from kvstore.wire import peer
from kvstore.wire.link_messages import LaneProbe, Relayed
from tests.sim.stages.script import N1, N2, N3, SHARD, Script

LARGE = "x" * 3000
BREAKS = {
    "refused": lambda script: script.cluster.refuse((N1, N2), (N2, N1)),
    "cut": lambda script: script.part(N1, N2),
    "cut from the leader": lambda script: script.cut(N1, N2),
    "cut to the leader": lambda script: script.cut(N2, N1),
    "small frames": lambda script: drop_large(script, (N1, N2), (N2, N1)),
    "small frames from the leader": lambda script: drop_large(script, (N1, N2)),
}


def led_by_n1(**options):
    script = Script(**options)
    script.start()
    script.run(12.0)
    script.lead(N1)
    assert script.put(N2, "k", "0").status == 201
    return script


def drop_large(script, *links):
    script.network.frame_bytes_max |= dict.fromkeys(links, 1400)


def recorded(script, kind):
    seen = []

    def sift(source, target, message):
        if isinstance(message, kind):
            seen.append((source, target, message))
        return message

    script.network.sift = sift
    return seen


def is_ready(script, name):
    return script.ask(name, "GET", "/readyz").status == 200


@pytest.mark.slow
@pytest.mark.parametrize("how", BREAKS)
def test_calls_in_flight_go_around_a_broken_link(how):
    script = led_by_n1()
    relayed = recorded(script, Relayed)
    BREAKS[how](script)
    assert script.put(N3, "k", LARGE).status == 200
    calls = [
        script.send(N2, "GET", "/v1/kv/k"),
        script.send(N2, "PUT", "/v1/kv/once", LARGE.encode(), {"idempotency-key": "a"}),
    ]
    script.run(5.0)
    assert [call.status for call in calls] == [200, 201], "the calls are not served"
    for number in range(10):
        script.run(1.0)
        assert script.put(N2, "k", f"{LARGE}{number}").status == 200
        assert script.value(N1, "k") == script.value(N2, "k") == f"{LARGE}{number}"
        assert is_ready(script, N1)
        assert is_ready(script, N2)
    kinds = {type(each) for *_, message in relayed for each in peer.decode(message.frame)}
    assert kinds
    assert kinds.isdisjoint({peer.RaftMessages, peer.NodeHeartbeat, peer.IndexRequest})
    script.check()


@pytest.mark.slow
def test_a_mended_link_is_used_again_and_then_left_alone():
    script = led_by_n1()
    script.part(N1, N2)
    script.run(20.0)
    assert script.process(N2).node.host.frames.relays == {N1: N3}
    script.mend()
    script.run(4.0)
    assert not any(each.node.host.lanes.unlinked for each in script.cluster.processes.values())
    relayed = recorded(script, Relayed)
    assert script.put(N2, "k", "1").status == script.put(N1, "k", "2").status == 200
    script.run(3.0)
    assert not relayed


@pytest.mark.slow
@pytest.mark.parametrize("link", [(N2, N1), (N1, N2)], ids=["the call", "the reply"])
def test_what_a_relay_has_dropped_is_sent_again_once_the_link_works(link):
    script = led_by_n1()
    script.cut(*link)
    script.run(5.0)
    script.mend()
    script.network.sift = lambda source, target, message: None if type(message) is Relayed else message
    assert script.put(N2, "k", "1", idempotency_key="a").status == 200


@pytest.mark.slow
def test_a_write_without_an_identity_is_not_sent_again():
    script = led_by_n1()
    before = script.replica(N1).machine.revision
    script.cut(N1, N2)
    assert script.put(N2, "k", "1").status == 504, "the write was sent twice"
    assert script.replica(N1).machine.revision == before + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sender", "origin", "message", "is_taken"),
    [
        (N2, N2, peer.TransferRequest(0, SHARD, N2), True),
        (N1, N2, peer.TransferRequest(0, SHARD, N2), False),
        (NodeId("n9"), NodeId("n9"), peer.TransferRequest(0, SHARD, N2), False),
        (N2, N2, peer.NodeRemoved(N1), False),
    ],
    ids=["a call", "a second hop", "no member", "no call"],
)
def test_only_the_calls_of_members_are_relayed_and_only_once(sender, origin, message, is_taken):
    script = led_by_n1()
    script.network.inject(sender, N3, Relayed(origin, N1, Lane.CONTROL, peer.encode([message])))
    script.run(0.2)
    assert (script.leader(), script.exits) == (N2 if is_taken else N1, [])


@pytest.mark.slow
@pytest.mark.parametrize("lanes", [[Lane.CONTROL], [Lane.APPEND], list(Lane)], ids=str)
def test_silent_connections_are_dialled_again(lanes):
    script = led_by_n1()
    for link in permutations((N1, N2, N3), 2):
        if N1 in link:
            script.network.silence(*link, lanes)
    for name in (N1, N2, N3):
        script.send(name, "PUT", "/v1/kv/k", b"1")
    script.run(6.0)
    assert not script.network.silent, "the connections stay silent"
    assert [script.put(name, "k", "2").status for name in (N1, N2, N3)] == [200] * 3


@pytest.mark.slow
def test_a_thin_link_is_not_dialled_again():
    script = led_by_n1()
    script.network.throttle(script.cluster.links_to(N2), mbit_s=0.5)
    assert script.put(N1, "k", "x" * 500_000).status == 200
    script.run(12.0)
    assert not script.network.redials, "a thin link is taken for a dead one"
    assert script.replica(N2).machine.revision == script.replica(N1).machine.revision


def test_small_replies_overtake_the_entries_on_a_thin_link():
    script = led_by_n1()
    script.network.throttle(script.cluster.links_to(N2), mbit_s=0.5)
    assert script.put(N1, "k", "x" * 500_000).status == 200
    script.run(1.5)
    write = script.send(N2, "PUT", "/v1/kv/small", b"1")
    script.run(0.3)
    assert write.status == 201


@pytest.mark.slow
def test_a_silent_peer_is_dialled_ever_more_rarely():
    script = led_by_n1()
    script.part(N2)
    script.run(40.0)
    assert 4 <= script.network.redials[N1, N2, Lane.CONTROL] <= 5


def test_idle_links_are_not_probed():
    script = led_by_n1()
    script.run(2.0)
    probes = recorded(script, LaneProbe)
    script.run(3.0)
    assert not probes


@pytest.mark.slow
def test_a_leader_whose_entries_are_lost_steps_down():
    script = led_by_n1()
    drop_large(script, (N1, N2), (N1, N3))
    script.send(N1, "PUT", "/v1/kv/large", LARGE.encode())
    script.run_until(lambda: script.leader() in (N2, N3), 5.0, "the stuck leader is replaced")
    script.run(1.0)
    assert script.put(N2, "k", LARGE).status == 200
    assert [is_ready(script, name) for name in (N1, N2, N3)] == [False, True, True]
    script.network.frame_bytes_max.clear()
    script.run(8.0)
    assert is_ready(script, N1)
    assert script.value(N1, "k") == LARGE
    script.check()


def test_a_stuck_leader_stays_if_the_others_are_no_majority():
    script = led_by_n1()
    script.kill(N3)
    drop_large(script, (N1, N2))
    term = script.replica(N1).core.term
    script.send(N1, "PUT", "/v1/kv/large", LARGE.encode())
    script.run(10.0)
    assert script.replica(N1).led_term == term, "the leader has stepped down in vain"
    assert is_ready(script, N1)
    assert script.value(N1, "k") == "0"


@pytest.mark.slow
def test_after_two_stalls_a_node_tests_its_idle_links_too():
    script = Script(nodes=5)
    script.start()
    script.run(12.0)
    sick = script.leader()
    drop_large(script, *script.cluster.links_from(sick))
    script.send(sick, "PUT", "/v1/kv/large", LARGE.encode())
    script.run(7.0)
    assert not is_ready(script, sick)
    script.network.frame_bytes_max.clear()
    script.run(8.0)
    assert is_ready(script, sick)


def test_a_node_that_dies_is_never_taken_for_one_behind_a_broken_link():
    script = led_by_n1()
    script.run(0.6)  # The probe that follows the put is answered.
    script.kill(N3)
    node, metrics = script.process(N1).node, NodeMetrics()
    script.run_until(lambda: not node.host.transport.is_connected(N3), 1.0, "the connection ends")
    for _ in range(20):
        fill_peers(metrics, node)
        assert (metrics.peer_up.of(N3).value, metrics.link_up.of(N3).value) == (0, 0)
        script.run(0.1)
