"""Removing nodes: when a removal is refused, when it is complete, and that it is final."""

from typing import Any

import msgspec
import pytest

from kvstore.base.runtime.promises import spawn
from kvstore.node.boot.identity import DirectoryRefused, Removed
from kvstore.node.meta.cluster_map import DesiredPlacement, encode, placement_key
from kvstore.node.meta.joining import has_entered
from kvstore.types import META_SHARD, NodeId, ShardId
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.cluster import DATA

N4 = NodeId("n4")


@pytest.fixture
def script() -> Script:
    return with_n4()


def with_n4() -> Script:
    """n4 has just joined, and holds nothing."""
    found = Script()
    found.start()
    found.run(1.0)
    assert found.join(N4) == 201
    found.run(1.0)
    return found


def ask(script: Script, method: str, target: str, at: NodeId = N1) -> tuple[int, Any]:
    answer = script.ask(at, method, target)
    return answer.status, msgspec.json.decode(answer.body)


def set_placement(script: Script, shard: ShardId, *nodes: NodeId, at: NodeId = N1) -> None:
    records, deadline = script.process(at).node.control.records, script.world.now + 5
    written = spawn(
        records.replace(placement_key(shard), lambda held: encode(DesiredPlacement(nodes)), deadline)
    )
    script.run_until(lambda: written.is_done, 5.0, "the desired placement is written")


def state_of(script: Script, name: NodeId) -> str | None:
    rows = ask(script, "GET", "/v1/nodes")[1]["nodes"]
    return next((row["state"] for row in rows if row["id"] == name), None)


@pytest.mark.slow
def test_a_node_that_holds_nothing_is_removed_stops_and_stays_away(script: Script) -> None:
    assert ask(script, "DELETE", "/v1/nodes/n4", at=N4) == (200, {"moves": 0})
    script.run(3.0)
    assert state_of(script, N4) is None
    [(name, error)] = script.exits
    assert (name, type(error)) == (N4, Removed)
    refusal = script.try_to_start(N4)
    assert isinstance(refusal, DirectoryRefused)
    assert "node n4 was removed" in str(refusal)
    with pytest.raises(DirectoryRefused, match="node n4 was removed"):
        has_entered(script.cluster.machines[N4].files, DATA)
    assert [N4 in process.node.host.peers for process in script.cluster.processes.values()] == [False] * 3
    assert N4 not in [node.id for node in script.process(N2).api.service.backend.view.routes().nodes]
    assert script.join(NodeId("n5")) == 201
    assert ask(script, "DELETE", "/v1/nodes/n4") == (200, {"moves": 0}), "asking again does no harm"


def test_the_id_of_a_removed_node_is_not_given_again() -> None:
    script = with_n4()
    assert ask(script, "DELETE", "/v1/nodes/n4")[0] == 200
    script.run(3.0)
    del script.cluster.machines[N4]
    assert script.join(N4) == 409, "the id is given again"


@pytest.mark.slow
def test_a_node_that_was_removed_as_dead_learns_it_when_it_comes_back(script: Script) -> None:
    script.kill(N4)
    assert ask(script, "DELETE", "/v1/nodes/n4?dead=1") == (200, {"moves": 0})
    script.run(3.0)
    assert state_of(script, N4) is None
    script.restart(N4)
    script.run(3.0)
    assert [(name, type(error)) for name, error in script.exits] == [(N4, Removed)]


@pytest.mark.slow
def test_a_node_that_holds_replicas_is_drained_and_not_removed_before_they_are_gone() -> None:
    script = with_n4()
    status, body = ask(script, "DELETE", "/v1/nodes/n3")
    assert (status, body["moves"]) == (202, 2)
    script.run(5.0)
    assert state_of(script, N3) == "draining", "it is removed while shards need it"
    script.kill(N3)
    script.run(5.0)
    assert state_of(script, N3) == "draining", "its silence is no reason"


@pytest.mark.slow
def test_a_node_is_removed_when_its_replicas_have_gone_elsewhere(script: Script) -> None:
    written = script.fill(N1, 20)
    assert ask(script, "DELETE", "/v1/nodes/n3")[0] == 202
    for shard in (ShardId(0), META_SHARD):
        set_placement(script, shard, N1, N2, N4)
    script.run_until(lambda: bool(script.exits), 20.0, "n3 stops")
    assert [(name, type(error)) for name, error in script.exits] == [(N3, Removed)]
    assert state_of(script, N3) is None
    assert script.values(N4, written) == written
    script.check()


@pytest.mark.slow
def test_what_was_asked_of_a_node_can_be_taken_back_until_it_is_removed(script: Script) -> None:
    assert ask(script, "DELETE", "/v1/nodes/n3")[0] == 202
    assert ask(script, "POST", "/v1/nodes/n3/drain?undo=1") == (200, {"moves": 0})
    script.run(5.0)
    assert state_of(script, N3) == "member"


@pytest.mark.slow
def test_a_node_that_slept_while_the_cluster_moved_away_finds_it_again(script: Script) -> None:
    """All nodes that n4 knows as replicas of the meta shard are removed while n4 is down."""
    written = script.fill(N1, 3)
    script.kill(N4)
    later = [NodeId(name) for name in ("n5", "n6", "n7")]
    for name in later:
        assert script.join(name) == 201
    script.run(2.0)
    for name in (N1, N2, N3):
        assert ask(script, "DELETE", f"/v1/nodes/{name}", at=later[0])[0] == 202
    for shard in (ShardId(0), META_SHARD):
        set_placement(script, shard, *later, at=later[0])
    script.run_until(lambda: len(script.exits) == 3, 60.0, "the founders stop")
    script.restart(N4)
    script.run(5.0)
    assert script.values(N4, written) == written
    assert all(map(script.process(N4).node.cluster_map.has_removed, (N1, N2, N3)))


def test_the_others_must_be_enough_for_all_replicas(script: Script) -> None:
    assert ask(script, "POST", "/v1/nodes/n4/drain") == (200, {"moves": 0})
    script.run(0.5)
    status, problem = ask(script, "POST", "/v1/nodes/n3/drain")
    assert (status, problem["code"]) == (409, "node-refused")
    assert problem["detail"] == (
        "3 replicas of each shard need 3 nodes without n3, and there are 2 (n1, n2): add a node first"
    )


def test_a_node_that_answers_is_not_given_up(script: Script) -> None:
    status, problem = ask(script, "DELETE", "/v1/nodes/n3?dead=1")
    assert (status, "n3 answers" in problem["detail"]) == (409, True)


def test_a_node_is_not_given_up_where_a_shard_would_lose_its_majority(script: Script) -> None:
    script.kill(N2, N3)
    status, problem = ask(script, "DELETE", "/v1/nodes/n3?dead=1")
    assert (status, "start the other nodes first" in problem["detail"]) == (409, True)


def test_an_unknown_node_is_named(script: Script) -> None:
    status, problem = ask(script, "POST", "/v1/nodes/n9/drain")
    assert (status, problem["detail"]) == (404, "there is no node n9; the members are: n1, n2, n3, n4")


def test_an_id_that_was_reserved_by_mistake_is_given_back_at_once(script: Script) -> None:
    assert script.ask(N1, "POST", "/v1/nodes", b'{"id": "n5"}').status == 201
    assert ask(script, "DELETE", "/v1/nodes/n5") == (200, {"moves": 0})
    assert state_of(script, NodeId("n5")) is None


@pytest.mark.slow
def test_a_leader_that_has_only_just_died_is_given_up_after_the_election(script: Script) -> None:
    script.lead(N3)
    script.kill(N3)
    assert ask(script, "DELETE", "/v1/nodes/n3?dead=1")[0] == 202


@pytest.mark.slow
def test_a_node_without_a_replica_of_the_shard_has_it_handed_over(script: Script) -> None:
    for successor in (N2, N3, N1):
        assert (
            script.ask(N4, "POST", "/v1/shards/0/transfer", b'{"to":"%b"}' % successor.encode()).status == 200
        )
        assert script.leader(0) == successor


@pytest.mark.slow
def test_a_node_with_the_last_copy_of_a_leaderless_shard_is_neither_empty_nor_removed(script: Script) -> None:
    assert ask(script, "DELETE", "/v1/nodes/n1")[1] == {"moves": 2}
    script.kill(N2, N3)
    script.run(10.0)
    for at in (N1, N4):
        counts = {row["id"]: row["replicas"] for row in ask(script, "GET", "/v1/nodes", at)[1]["nodes"]}
        assert (counts[N1], counts[N2]) == (2, 2)
