"""cluster status, node ls, shard ls, shard transfer, explain."""

import json
import re

import pytest

from kvstore.base.config.settings import PlacementSettings
from kvstore.cli.cluster import node
from kvstore.node.features import SUPPORTED
from tests.support.live_cluster import Answer, LiveCluster, Seen, problem
from tests.support.status import CLUSTER, NODE
from tests.unit.cli.conftest import Run, cluster_of


def test_the_status_is_facts_for_people_and_a_document_for_programs(run: Run) -> None:
    shown = run("cluster", "status").stdout
    assert "name                   sim\n" in shown
    assert "shards without leader  -\n" in shown
    assert json.loads(run("cluster", "status", "-o", "json").stdout)["health"] == "ok"


def test_an_upgrade_reports_the_level_in_force(run: Run) -> None:
    done = run("cluster", "upgrade", "-o", "json")
    assert (done.exit_code, json.loads(done.stdout)) == (0, {"feature_level": SUPPORTED})


def test_an_upgrade_that_a_node_is_too_old_for_exits_7_and_names_it(run: Run, cluster: LiveCluster) -> None:
    detail = "feature level 10 needs release 0.11.0 or later on all nodes: n3 runs release 0.10.0"
    cluster.before = lambda seen: problem(409, "not-upgradable", detail=detail, too_old={"n3": "0.10.0"})
    refused = run("cluster", "upgrade")
    assert refused.exit_code == 7
    assert detail in refused.stderr


@cluster_of(3)
def test_nodes_are_listed(run: Run, cluster: LiveCluster) -> None:
    lines = run("node", "ls").stdout.splitlines()
    assert lines[0].split()[:2] == ["ID", "CLIENT"]
    assert [line.split()[1] for line in lines[1:]] == cluster.endpoints
    assert [node["id"] for node in json.loads(run("node", "ls", "-o", "json").stdout)["nodes"]] == [
        "n1",
        "n2",
        "n3",
    ]


def test_a_node_is_added_by_the_command_that_is_printed(run: Run, cluster: LiveCluster) -> None:
    assert (
        run("node", "add", "n4").stdout
        == f"kvstored --join {cluster.endpoints[0]} --node n4 --data data/n4\n"
    )
    assert json.loads(run("node", "add", "n4", "-o", "json").stdout)["state"] == "joining"


WITH_A_SPARE_NODE = cluster_of(4, replication=3, placement=PlacementSettings())


@pytest.fixture
def quick(cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the cluster's clock by a second between two polls of kvctl."""
    monkeypatch.setattr(node, "POLL_S", 0.001)
    cluster.after = lambda seen: cluster.advance(1) if seen.target == "/v1/nodes" else None


def replicas_by_node(cluster: LiveCluster) -> dict[str, int]:
    return {row["id"]: row["replicas"] for row in cluster.ask("GET", "/v1/nodes")["nodes"]}


@pytest.mark.slow
@WITH_A_SPARE_NODE
@pytest.mark.usefixtures("quick")
def test_a_node_is_drained_when_it_holds_nothing(run: Run, cluster: LiveCluster) -> None:
    assert replicas_by_node(cluster)["n3"] > 0
    assert json.loads(run("node", "drain", "n3", "-o", "json").stdout) == {"node": "n3", "moves": 0}
    assert [(seen.method, seen.target) for seen in cluster.seen][1] == ("POST", "/v1/nodes/n3/drain")
    assert replicas_by_node(cluster)["n3"] == 0


@pytest.mark.slow
@WITH_A_SPARE_NODE
@pytest.mark.usefixtures("quick")
def test_a_node_is_removed_when_it_is_listed_no_more(run: Run, cluster: LiveCluster) -> None:
    cluster.stop("n3")
    cluster.advance(5)
    assert run("node", "rm", "--dead", "n3").exit_code == 0
    assert cluster.seen[1].target == "/v1/nodes/n3?dead=1"
    is_listed = [b'"n3"' in seen.response.body for seen in cluster.requests("GET", "/v1/nodes")]
    assert is_listed == [True] * (len(is_listed) - 1) + [False]


@pytest.mark.slow
@cluster_of(4, replication=3)
def test_node_rm_no_wait_prints_the_pending_moves(run: Run, cluster: LiveCluster) -> None:
    expected = {"node": "n3", "moves": replicas_by_node(cluster)["n3"]}
    assert json.loads(run("node", "rm", "n3", "--no-wait", "-o", "json").stdout) == expected


@pytest.mark.slow
@cluster_of(3, placement=PlacementSettings())
def test_a_removal_says_why_it_waits_and_ends_at_the_timeout(run: Run, cluster: LiveCluster) -> None:
    cluster.stop("n3")
    cluster.advance(5)
    assert run("node", "rm", "--dead", "n3", "--no-wait").exit_code == 0
    cluster.advance(10)
    waited = run("node", "rm", "--dead", "n3", "--timeout", "2s")
    assert waited.exit_code == 6
    assert "replicas left after 2 s: n3 keeps" in waited.stderr


@cluster_of(3)
def test_a_removal_that_is_refused_exits_with_7(run: Run, cluster: LiveCluster) -> None:
    refused = run("node", "rm", "n3")
    assert (refused.exit_code, "add a node first" in refused.stderr) == (7, True)


TROUBLE = {"node": "n2", "name": "disk_space", "detail": "nearly full"}


def test_nodes_that_are_down_or_in_trouble_are_distinguished(run: Run, cluster: LiveCluster) -> None:
    rows = [{"id": "n1", "up": True, "troubles": []}, {"id": "n2", "up": True, "troubles": [TROUBLE]},
            {"id": "n3", "up": False, "troubles": []}]  # fmt: skip
    rows = [NODE | row for row in rows]
    cluster.before = lambda seen: Answer(200, {"nodes": rows})
    lines = [line.split() for line in run("node", "ls").stdout.splitlines()]
    assert [[line[0], *line[-2:]] for line in lines] == [
        ["ID", "UP", "TROUBLES"], ["n1", "yes", "-"], ["n2", "yes", "disk_space"], ["n3", "no", "-"]
    ]  # fmt: skip
    assert json.loads(run("node", "ls", "-o", "json").stdout)["nodes"] == rows


def test_the_status_reports_what_nodes_say_of_themselves(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: Answer(200, CLUSTER | {"health": "degraded", "troubles": [TROUBLE]})
    assert re.search("troubles +n2 disk_space: nearly full\n", run("cluster", "status").stdout)


def test_the_status_shows_exactly_the_fields_of_another_release(run: Run, cluster: LiveCluster) -> None:
    sent = CLUSTER | {"unknown": 7}
    cluster.before = lambda seen: Answer(200, sent)
    assert json.loads(run("cluster", "status", "-o", "json").stdout) == sent
    assert len(run("cluster", "status").stdout.splitlines()) == len(sent)


def test_a_malformed_status_is_an_error_that_names_the_field(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: Answer(200, CLUSTER | {"shards": "many"})
    done = run("cluster", "status")
    assert (done.exit_code, "$.shards" in done.stderr) == (1, True)


@cluster_of(3)
def test_shards_are_listed_with_their_leaders_marked(run: Run) -> None:
    lines = run("shard", "ls").stdout.splitlines()
    assert len(lines) == 5
    assert "n1*" in lines[1]
    assert len(run("shard", "ls", "--leader", "n1", "-o", "jsonl").stdout.splitlines()) == 2


@cluster_of(3)
def test_a_transfer_waits_until_the_target_leads(run: Run, cluster: LiveCluster) -> None:
    done = run("shard", "transfer", "1", "--to", "n3", "-o", "json")
    assert done.exit_code == 0
    assert json.loads(done.stdout) == {"shard": 1, "leader": "n3", "requested": "n3"}
    assert cluster.leaders[1] == "n3"


@cluster_of(3)
def test_the_meta_shard_is_handed_over_by_its_name(run: Run, cluster: LiveCluster) -> None:
    assert run("shard", "transfer", "meta", "--to", "n3", "--no-wait").exit_code == 0
    assert (cluster.seen[-1].method, cluster.seen[-1].target) == ("POST", "/v1/shards/meta/transfer")
    assert run("shard", "transfer", "other", "--to", "n3").exit_code == 2


@cluster_of(3)
def test_a_transfer_that_does_not_happen_exits_6_and_names_the_leader(run: Run, cluster: LiveCluster) -> None:
    def accept(seen: Seen) -> Answer | None:
        return Answer(202, {}) if seen.method == "POST" else None

    cluster.before = accept
    late = run("shard", "transfer", "1", "--to", "n3", "--timeout", "500ms")
    assert late.exit_code == 6
    assert "still led by n2" in late.stderr


def test_a_key_is_explained(run: Run, cluster: LiveCluster) -> None:
    shown = json.loads(run("explain", "user/1", "-o", "json").stdout)
    assert shown["shard"] == cluster.map.shard_of(b"user/1")
    assert "leader" in run("explain", "user/1").stdout


def test_an_answer_of_another_shape_is_a_failure_and_no_traceback(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: Answer(200, ["odd"])
    for command in (("cluster", "status"), ("node", "ls"), ("shard", "ls"), ("explain", "a")):
        failed = run(*command)
        assert failed.exit_code == 1
        assert "expected" in failed.stderr
