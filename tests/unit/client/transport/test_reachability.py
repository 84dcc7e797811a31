"""Which addresses a client uses whose endpoint is a tunnel. The network is scripted, and time is virtual."""

import socket
import threading
from contextlib import suppress

import pytest

from kvstore.client import Client, batch, op
from kvstore.client.transport import reachability
from kvstore.client.transport.exchange import Event, Failure, Fault, Reply
from kvstore.client.transport.plan import ClientCore
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions

TUNNEL, NODE = "tunnel:1", "n0:1"
OUTCOMES = {
    "answers": (0.0, Reply(200, {"kv-cluster": "own"}, b"")),
    "runs an old release": (0.0, Reply(200, {}, b"")),
    "refuses": (0.0, Failure(Fault.NOT_SENT, "")),
    "is another program": (0.0, Reply(404, {}, b"")),
    "is silent": (reachability.ANSWER_S, Failure(Fault.NOT_SENT, "")),
    "is another cluster": (0.0, Reply(200, {"kv-cluster": "other"}, b"")),
}


class Stage:
    def __init__(self, node_count=1, endpoint=TUNNEL):
        self.plans = []
        self.routes = Routes([endpoint], self.plans.append)
        nodes = [{"id": f"n{each}", "client": f"n{each}:1"} for each in range(node_count)]
        shards = [{"id": 0, "start": "0", "leader": "n0"}]
        self.routes.learn({"epoch": 1, "shards": shards, "nodes": nodes, "cluster": "own"}, 0.0)

    def probe(self, how, now=0.0):
        """Returns the number of probes."""
        (took_s, outcome), count = OUTCOMES[how], 0
        while self.plans:
            next(plan := self.plans.pop())
            with suppress(StopIteration):
                while count := count + 1:
                    plan.send(Event.of(now + count * took_s, 0.5, outcome))
        return count


@pytest.mark.parametrize(
    ("how", "order"),
    [
        ("answers", [NODE, TUNNEL]),
        ("runs an old release", [NODE, TUNNEL]),
        ("refuses", [TUNNEL, NODE]),
        ("is another program", [TUNNEL, NODE]),
        ("is silent", [TUNNEL]),
        ("is another cluster", [TUNNEL]),
    ],
)
def test_a_leader_comes_first_only_once_it_was_reached(how, order):
    stage = Stage()
    assert (stage.routes.leader_of(0), stage.routes.order(0, 0.0)) == (None, [TUNNEL, NODE])
    stage.probe(how)
    stage.routes.note_failure(TUNNEL, 3.0)
    assert stage.routes.order(0, 3.0) == order
    assert stage.routes.leader_of(0) == (NODE if order[0] == NODE else None)


def test_probes_become_rare_and_resume_when_the_endpoint_fails():
    stage, count = Stage(), 0
    for now in range(300):
        stage.routes.order(0, now)
        count += stage.probe("is silent", now)
    assert 10 <= count <= 15
    stage.routes.note_failure(TUNNEL, 300.0)
    stage.routes.order(0, 300.0)
    assert stage.probe("answers", 300.0) == 1
    assert stage.routes.leader_of(0) == NODE


def test_a_hundred_nodes_are_probed_once_and_a_few_at_a_time():
    stage = Stage(100)
    stage.routes.order(0, 10.0)
    assert len(stage.plans) == reachability.CONCURRENT_MAX
    assert stage.probe("answers") == 100
    assert (len(stage.routes.order(0, 99.0)), stage.plans) == (101, [])


def test_a_batch_takes_one_request_for_each_leader_although_none_was_reached():
    routes = Routes([TUNNEL, "tunnel:2"], lambda _: None)
    nodes = [{"id": f"n{each}", "client": f"n{each}:1"} for each in range(3)]
    shards = [{"id": each, "start": f"{each << 58:016x}", "leader": f"n{each % 3}"} for each in range(64)]
    routes.learn({"epoch": 1, "shards": shards, "nodes": nodes}, 0.0)
    reads = [op.get(f"k{each}") for each in range(500)]
    sent = [*map(next, batch.send(ClientCore(routes, Sessions(lambda: "s")), reads, 5.0, Event(0.0, 0.5)))]
    assert [each.request.target for each in sent] == ["/v1/requests"] * 3
    assert {each.address for each in sent} == {*routes.seeds}


def test_no_probe_outlives_its_client(monkeypatch):
    monkeypatch.setattr("kvstore.client.blocking.driver.SURVEY_END_S", 60.0)
    before = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as silent, Client(TUNNEL) as client:
        routes = client._driver.core.routes
        routes.learn_leader(0, "n0", f"127.0.0.1:{silent.getsockname()[1]}")
        routes.order(0, 0.0)
        [probe] = {each for each in threading.enumerate() if each.name == "kvstore-survey"} - before
    assert not probe.is_alive()


def test_probes_that_never_ran_are_begun_again():
    stage = Stage()
    stage.plans.clear()
    stage.routes.order(0, 3.0)
    assert stage.probe("answers", 3.0) == 1


def test_an_endpoint_needs_no_probe_but_the_target_of_a_redirect_does():
    stage = Stage(endpoint=NODE)
    assert (stage.routes.leader_of(0), stage.plans) == (NODE, [])
    stage.routes.learn_leader(0, "n7", "n7:1")
    assert stage.routes.order(0, 1.0) == [NODE, "n7:1"]
    stage.routes.note_answer("n7:1")
    assert stage.routes.leader_of(0) == "n7:1"
