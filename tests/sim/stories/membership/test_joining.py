"""Nodes that join a running cluster, and joins that must be refused."""

from base64 import b64decode

import msgspec
import pytest

from kvstore import __version__
from kvstore.node.features import SUPPORTED
from kvstore.node.meta import joining
from kvstore.node.meta.cluster_map import MEMBER
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.cluster import Machine
from tests.support.sim_files import SimFiles

N4, N5 = NodeId("n4"), NodeId("n5")


@pytest.fixture
def script() -> Script:
    found = Script()
    found.start()
    found.run(1.0)
    return found


def states(script: Script, name: NodeId) -> dict[str, tuple[str, bool]]:
    rows = msgspec.json.decode(script.ask(name, "GET", "/v1/nodes").body)["nodes"]
    return {row["id"]: (row["state"], row["up"]) for row in rows}


def refusal(script: Script, name: NodeId, **body: object) -> tuple[int, str, str]:
    answer = script.ask(name, "POST", "/v1/nodes", msgspec.json.encode(body))
    problem = msgspec.json.decode(answer.body)
    return answer.status, problem["code"], problem["detail"]


@pytest.mark.slow
def test_a_node_joins_and_answers_any_request_like_the_others(script: Script) -> None:
    written = script.fill(N1, 3)
    assert script.join(N4) == 201
    script.run(2.0)
    assert script.values(N4, written) == written
    assert script.put(N4, "from-n4", "1").status == 201
    for name in (N1, N2, N3, N4):
        assert states(script, name) == dict.fromkeys(("n1", "n2", "n3", "n4"), (MEMBER, True))
        assert N4 in script.process(name).node.host.peers or name == N4
        assert script.process(name).node.replication.peer_settings.vouched == {N1, N2, N3, N4}, (
            "leases may rest on it"
        )
    assert not script.process(N4).node.host.replicas
    script.check()


@pytest.mark.slow
def test_nodes_that_join_one_after_the_other_know_each_other(script: Script) -> None:
    assert script.join(N4, N2) == 201
    assert script.join(N5, N3) == 201
    script.run(2.0)
    assert script.process(N4).transport.is_connected(N5)
    assert script.process(N5).transport.is_connected(N4)


@pytest.mark.slow
def test_a_joined_node_starts_again_without_asking_anybody(script: Script) -> None:
    assert script.join(N4) == 201
    script.run(2.0)
    script.kill(N1, N2, N3, N4)
    script.restart(N4)
    script.run(1.0)
    assert script.process(N4).node.is_ready
    script.start(N1, N2, N3)
    assert states(script, N1)["n4"] == (MEMBER, True)


@pytest.mark.slow
def test_a_member_that_has_not_heard_of_a_new_node_listens_to_it(script: Script) -> None:
    """n3 is cut off from the meta shard, so its list of nodes is stale."""
    script.lead(N1, 0xFFFF)
    script.part(N3, N1, N2)
    assert script.join(N4) == 201
    script.run(2.0)
    assert N4 not in script.process(N3).node.cluster_map.nodes
    assert script.process(N3).transport.is_connected(N4)


def test_a_crash_before_the_node_knew_that_it_is_admitted_does_no_harm(script: Script) -> None:
    script.cluster.join(N4, N1, lambda status: None)
    script.run_until(lambda: N4 in script.process(N1).node.cluster_map.nodes, 5.0, "it is registered")
    assert script.join(N4, N2) == 201


def test_an_emptied_node_does_not_come_back_under_its_name() -> None:
    script = Script()
    script.start()
    script.run(1.0)
    assert script.join(N4) == 201
    script.run(2.0)
    script.kill(N4)
    machine = script.cluster.machines[N4]
    machine.files, machine.config = SimFiles(77), None
    assert script.join(N4) == 409, "it is admitted with an empty disk"
    assert N4 not in script.cluster.processes


@pytest.mark.slow
def test_the_new_disk_of_a_founder_that_was_refused_joins_under_another_id(script: Script) -> None:
    written = script.fill(N1, 3)
    script.kill(N3)
    files = script.cluster.machines[N3].files = SimFiles(77)
    script.restart(N3)
    script.run(3.0)
    assert [name for name, _ in script.exits] == [N3]
    script.cluster.joining[N4] = Machine(files)
    assert script.join(N4) == 201
    script.run(2.0)
    assert script.values(N4, written) == written


@pytest.mark.slow
def test_a_name_can_be_reserved_and_is_not_missed_before_its_node_starts(script: Script) -> None:
    answer = script.ask(N2, "POST", "/v1/nodes", b'{"id": "n4"}')
    expected = "env KVSTORE_INSECURE=true kvstored --join 10.0.0.2:7400 --node n4 --data data/n4"
    assert (answer.status, msgspec.json.decode(answer.body)["join"]) == (201, expected)
    script.run(1.0)
    assert states(script, N1)["n4"] == ("joining", False)
    assert msgspec.json.decode(script.ask(N1, "GET", "/v1/cluster").body)["health"] == "ok"
    assert script.join(N4) == 201
    script.run(2.0)
    assert states(script, N1)["n4"] == (MEMBER, True)


def test_what_is_refused_says_why(script: Script) -> None:
    status, code, detail = refusal(script, N1, id="n2")
    assert (status, code) == (409, "node-refused")
    assert "the cluster has a node n2" in detail
    said = {
        "directory": "ab" * 16,
        "client": "10.0.0.3:7400",
        "peer": "10.9.9.9:1",
        "feature_level": SUPPORTED,
    }
    status, code, detail = refusal(script, N1, id="n4", **said)
    assert (status, detail) == (400, "10.0.0.3:7400 is an address of n3: expected free ones for n4")
    status, code, detail = refusal(script, N1, id="n4", **said | {"feature_level": 9, "release": "0.10.0"})
    assert f"n4 runs release 0.10.0, and the cluster is at feature level {SUPPORTED}" in detail
    assert refusal(script, N1, id="no/name")[:2] == (400, "invalid-argument")


def test_a_node_may_come_to_the_addresses_of_one_that_is_gone_for_good(script: Script) -> None:
    """As in Kubernetes, where a pod has lost its volume and keeps its name."""
    script.kill(N3)
    script.run(2.0)
    said = {"id": "n4", "directory": "ab" * 16, "client": "10.0.0.3:7400", "peer": "10.0.0.3:7500"}
    said |= {"release": __version__, "feature_level": SUPPORTED, "host": "h3"}
    assert refusal(script, N1, **said)[0] == 400
    assert script.ask(N1, "DELETE", "/v1/nodes/n3?dead=1").status == 202
    answer = script.ask(N1, "POST", "/v1/nodes", msgspec.json.encode(said))
    assert answer.status == 201
    nodes = joining._decode(b64decode(msgspec.json.decode(answer.body)["welcome"])).settings["nodes"]
    assert [each["id"] for each in nodes if each["client"] == said["client"]] in ([], ["n4"])
