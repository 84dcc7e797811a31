"""Which addresses a client uses whose endpoint is a tunnel."""

import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

from kvstore.base.forks import now_s
from kvstore.base.tls.certificates import Certificate
from kvstore.client import Client, batch, op
from kvstore.client.transport import reachability
from kvstore.client.transport.exchange import Event, Failure, Fault, Reply, Sleep
from kvstore.client.transport.plan import ClientCore
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions
from tests.support.certificates import Certificates
from tests.support.live_cluster import LiveCluster
from tests.support.processes import until

TUNNEL, NODE = "tunnel:1", "n0:1"
OUTCOMES = {
    "answers": (0.0, Reply(200, {"kv-cluster": "own"}, b"")),
    "names no cluster": (0.0, Reply(200, {}, b"")),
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
        ("names no cluster", [NODE, TUNNEL]),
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


def probing(client, address):
    """Announce a leader. Returns a function that lets the probes advance as a call does."""
    routes = client._driver.core.routes
    routes.learn_leader(0, "n0", address)
    routes.order(0, now_s())
    return lambda: client._driver.perform(Sleep(0.0)) and routes


def test_a_probe_needs_no_thread_and_ends_with_its_client():
    before = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as silent, Client(TUNNEL) as client:
        probing(client, f"127.0.0.1:{silent.getsockname()[1]}")()
        assert set(threading.enumerate()) <= before
        with silent.accept()[0] as probe:
            client.close()
            while probe.recv(1000):
                pass


@pytest.mark.parametrize("how", ["refuses", "is silent", "drops packets", "answers"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_client_that_comes_back_late_learns_what_became_of_its_probe(host, how, monkeypatch):
    with ExitStack() as stack:
        node, client = stack.enter_context(socket.socket()), stack.enter_context(Client(TUNNEL))
        node.bind(("127.0.0.1", 0))
        if how != "refuses":
            node.listen(0)
        if how == "drops packets":  # The listener's queue is full.
            stack.enter_context(socket.create_connection(node.getsockname()))
        address, now = f"{host}:{(port := node.getsockname()[1])}", now_s() + 60
        for module in ("blocking.driver", "blocking.http", "transport.resolver"):
            monkeypatch.setattr(f"kvstore.client.{module}.now_s", lambda: now)
        client._driver.pool._resolve(host, port, 60, is_fresh=True)
        routes = (advance := probing(client, address))()
        if how == "answers":
            stack.enter_context(node.accept()[0]).sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        now += 60
        until(lambda: advance() and not client._driver._probes)
    expected = {"answers": (address, TUNNEL), "refuses": (TUNNEL, address)}
    assert routes.addresses == expected.get(how, (TUNNEL,))


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_call_leaves_no_look_up_running_unless_dns_is_silent(is_silent, monkeypatch):
    real, released, threads = socket.getaddrinfo, threading.Event(), []

    def look_up(host, port, **options):
        if host == "localhost" and "flags" not in options:
            threads.append(threading.current_thread())
            released.wait(60 if is_silent else 0.5)
        return real(host, port, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr("kvstore.client.transport.plan.ATTEMPT_S_MIN", 60)
    if not is_silent:
        monkeypatch.setattr("kvstore.client.blocking.http.LOOK_UPS_S", 60)
    with LiveCluster(1) as cluster, Client(*cluster.endpoints, timeout=60) as client:
        probing(client, cluster.endpoints[0].replace("127.0.0.1", "localhost"))
        for _ in range(100 if is_silent else 1):
            client.get("k")
        assert [each.is_alive() for each in threads] == [is_silent]
        assert (client._driver.pool._look_ups_left_s <= 0) == is_silent
        released.set()


def test_a_call_at_import_leaves_no_survey_running(monkeypatch):
    monkeypatch.setattr("kvstore.client.transport.plan.ATTEMPT_S_MIN", 60)
    monkeypatch.setattr("kvstore.client.blocking.driver.SURVEY_JOINS_S", 60)
    with LiveCluster(1) as cluster, Client(*cluster.endpoints, timeout=60) as client:
        client._driver.begin_survey(each for each in [Sleep(0.3)])
        client.get("k")
        assert not client._driver._surveys[-1].is_alive()


REACHES = """
import sys
from kvstore.client import Client

kv = Client(sys.argv[1], tls=sys.argv[2] or None, timeout=60)
while kv.get("k") or kv._driver._probes:
    pass
print(len(kv._driver.core.routes._reachability.preferred))
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_tls", [False, True])
@pytest.mark.parametrize(
    "patch", ["", "from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_calls_alone_bring_the_probes_to_all_nodes(patch, is_tls, tmp_path):
    made = Certificates(tmp_path)
    with LiveCluster(3, Certificate(made.node("n1")).accepting() if is_tls else None) as cluster:
        command = [sys.executable, "-c", patch + REACHES, cluster.endpoints[0], made.ca if is_tls else ""]
        assert subprocess.check_output(command, text=True) == "3\n"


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
