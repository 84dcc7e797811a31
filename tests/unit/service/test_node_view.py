"""What operators and clients see of a simulated cluster while its shards split."""

import json
from typing import Any

import pytest

from kvstore.raft.messages import VoteRequest
from kvstore.types import NodeId
from tests.sim.stages.script import N1, N2, N3, Script


@pytest.fixture
def script() -> Script:
    script = Script(nodes=3, shards=1)
    script.start()
    script.run(1.0)
    return script


def seen(script: Script, name: NodeId, target: str) -> Any:
    return json.loads(script.ask(name, "GET", target).body)


@pytest.mark.slow
def test_no_moment_of_a_split_looks_like_a_failure(script: Script) -> None:
    script.run(10.0)
    script.set_cluster(shards=2)
    script.run_until(lambda: script.process(N1).node.cluster_map.splits.copy_below, 10.0, "the copy")
    asked, is_ready = [], set()
    script.wait_for_seal(0)
    for _ in range(40):
        for name in (N1, N2, N3):
            asked.append([script.send(name, "GET", target) for target in ("/v1/cluster", "/v1/shards")])
            is_ready |= {check.is_ok for check in script.process(name).node.health.readiness()}
        script.run(0.005)
    script.wait_for_splits(2)
    for cluster, shards in asked:
        assert json.loads(cluster.response.body)["health"] == "ok", cluster.response.body
        for row in json.loads(shards.response.body)["shards"]:
            assert sorted(each["role"] for each in row["replicas"]) == ["follower", "follower", "leader"]
    assert is_ready == {True}
    script.run(1.0)
    assert (seen(script, N2, "/v1/cluster")["resizing"], seen(script, N2, "/v1/info")["shards"]) == (False, 2)


@pytest.mark.slow
def test_children_that_cannot_elect_are_reported_and_still_get_a_route(script: Script) -> None:
    script.sift(lambda source, target, message: not isinstance(message, VoteRequest))
    script.set_cluster(shards=2)
    script.wait_for_seal(0)
    script.run(3.0)
    found = seen(script, N1, "/v1/cluster")
    assert (found["health"], found["shards_without_leader"]) == ("unavailable", [1, 2])
    assert found["waiting"] == ["the split of shard 0 waits for a leader of shard 1"]
    assert all(row["leader"] for row in seen(script, N1, "/v1/routes")["shards"])
    assert seen(script, N1, "/v1/keys/a/explain")["leader"] is None


def test_routes_from_before_a_split_are_refused_without_naming_a_leader(script: Script) -> None:
    old = str(seen(script, N1, "/v1/routes")["epoch"])
    script.split(2)
    keys = [script.cluster.key_in(shard, "k") for shard in (1, 2)]
    for name in (N1, N2, N3):
        refused = [script.put(name, keys[0], "v", kv_epoch=old)]
        for op in ({"op": "get"}, {"op": "put", "value": "v"}):
            body = json.dumps({"ops": [op | {"key": key} for key in keys]}).encode()
            headers = {"KV-Epoch": old, "Content-Type": "application/json"}
            refused.append(script.ask(name, "POST", "/v1/batch", body, headers))
        for response in refused:
            assert response.status == 421
            assert json.loads(response.body).keys() & {"shard", "leader", "address", "epoch"} == {"epoch"}
    assert script.values(N1, keys) == dict.fromkeys(keys)
    assert script.put(N1, keys[0], "v", kv_epoch=str(seen(script, N1, "/v1/routes")["epoch"])).status == 201
