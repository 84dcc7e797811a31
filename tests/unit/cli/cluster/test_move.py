"""kvctl shard move sends one request, then polls until the replica has moved."""

import json

import pytest

from tests.support.live_cluster import Answer, LiveCluster
from tests.support.status import CLUSTER, SHARD
from tests.unit.cli.conftest import Run, cluster_of

COPYING = {"from": "n1", "to": "n4", "step": "copying", "copied_bytes": 5, "total_bytes": 20}


def shard(*roles: tuple[str, str], **more: object) -> dict[str, object]:
    return {"id": 1, "replicas": [{"node": node, "role": role} for node, role in roles], **more}


def nodes_of(cluster: LiveCluster, shard: str) -> set[str]:
    return {replica["node"] for replica in cluster.ask("GET", f"/v1/shards/{shard}")["replicas"]}


def source_and_target(cluster: LiveCluster, shard: str) -> tuple[str, str]:
    """A node that has a replica of the shard, and the node that has none."""
    holders = nodes_of(cluster, shard)
    [spare] = set(cluster.names) - holders
    return min(holders), spare


@pytest.mark.slow
@cluster_of(4, replication=3)
def test_a_move_waits_until_the_new_replica_votes_and_the_old_is_out(run: Run, cluster: LiveCluster) -> None:
    source, target = source_and_target(cluster, "1")
    holders = nodes_of(cluster, "1") - {source} | {target}
    cluster.stop_clock()
    cluster.after = lambda seen: cluster.advance(3) if seen.method == "GET" else None
    done = run("shard", "move", "1", "--from", source, "--to", target, "-o", "json", "--timeout", "60s")
    assert done.exit_code == 0
    shown = json.loads(done.stdout)
    assert set(shown.pop("homes")) == holders == nodes_of(cluster, "1")
    assert shown == {"shard": 1, "from": source, "to": target, "done": True}
    asked = [(seen.target, json.loads(seen.body)) for seen in cluster.requests("POST", "/v1/")]
    assert asked == [("/v1/shards/1/move", {"from": source, "to": target})]
    assert len(cluster.requests("GET", "/v1/shards/1")) > 1


@pytest.mark.slow
@cluster_of(4, replication=3)
def test_a_move_that_takes_longer_exits_6_and_says_that_it_goes_on(run: Run, cluster: LiveCluster) -> None:
    source, target = source_and_target(cluster, "1")
    cluster.stop_clock()
    late = run("shard", "move", "1", "--from", source, "--to", target, "--timeout", "300ms")
    assert late.exit_code == 6
    assert f"still moving to {target} after 0.3 s" in late.stderr
    assert "continues in the background" in late.stderr


@pytest.mark.slow
@cluster_of(4, replication=3)
def test_a_move_need_not_be_waited_for(run: Run, cluster: LiveCluster) -> None:
    source, target = source_and_target(cluster, "meta")
    done = run("shard", "move", "meta", "--from", source, "--to", target, "--no-wait", "-o", "json")
    assert done.exit_code == 0
    [started] = cluster.seen
    assert json.loads(done.stdout) == json.loads(started.response.body)
    assert json.loads(done.stdout)["done"] is False


@pytest.mark.parametrize("is_dry", [False, True])
def test_the_warning_comes_before_the_move(run: Run, cluster: LiveCluster, is_dry: bool) -> None:
    plan = {"moves": [], "nodes": [], "risks": ["zone a"], "new_risks": ["zone a"]}
    cluster.before = lambda seen: Answer(200, plan if seen.method == "GET" else {"done": True})
    done = run("shard", "move", "1", "--from", "n1", "--to", "n4+2", *["--dry-run"] * is_dry)
    assert (done.exit_code, done.stderr.count("zone a")) == (0, 1)
    first, *later = (seen.target for seen in cluster.seen)
    assert first == "/v1/cluster/plan?shard=1&from=n1&to=n4%2B2"
    assert later == ([] if is_dry else ["/v1/shards/1/move"])


def test_the_list_shows_replicas_that_are_moving(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: Answer(200, {"shards": [SHARD | shard(("n1", "leader"), moves=[COPYING])]})
    shown = run("shard", "ls", "-o", "table")
    assert shown.exit_code == 0
    assert "n1>n4 copying 25 %" in shown.stdout


def test_the_status_shows_moves_with_the_time_left(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: Answer(
        200, CLUSTER | {"moving": [{"id": 3, "moves": [COPYING | {"left_ms": 64_200}]}]}
    )
    assert "shard 3 n1>n4 copying 25 % (1:05 left)" in run("cluster", "status", "-o", "table").stdout
