"""kvctl top: rates between two samples."""

import json

from kvstore.cli.monitoring import top
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape
from tests.support.live_cluster import LiveCluster
from tests.support.status import sample_of
from tests.unit.cli.conftest import Run


def survey(at_s: float, requests: int, applied: int, *, is_n2_seen: bool = True) -> ClusterSample:
    metrics = Metrics.parse(f"""
# TYPE kv_requests_total counter
kv_requests_total{{op="get",code="200"}} {requests}
kv_requests_total{{op="put",code="200"}} {requests}
kv_storage_size_bytes{{shard="1"}} 4000
""")
    scrapes = {"n1": NodeScrape(metrics), "n2": NodeScrape(metrics if is_n2_seen else None)}
    shards = [
        {"id": 0, "leader": "n1", "term": 2, "applied": 7, "keys": 1},
        {"id": 1, "leader": "n1", "term": 2, "applied": applied, "keys": 1},
        {"id": 2, "leader": None, "term": 0, "applied": None, "keys": None},
    ]
    return sample_of(at_s, {}, [{"id": "n2", "up": is_n2_seen}, {"id": "n1", "up": True}], shards, scrapes)


def test_rates_are_those_since_the_look_before() -> None:
    first, _ = top.node_rows(survey(10.0, 100, 0), survey(12.0, 150, 0))
    assert (first["node"], first["leads"], first["operations_per_s"]) == ("n1", 2, 50.0)


def test_a_restarted_node_has_no_negative_rate() -> None:
    assert top.node_rows(survey(10.0, 100, 0), survey(12.0, 1, 0))[0]["operations_per_s"] == 0.0


def test_a_node_that_can_not_be_reached_keeps_its_row() -> None:
    row = top.node_rows(survey(10.0, 1, 0), survey(12.0, 1, 0, is_n2_seen=False))[1]
    assert row == {"node": "n2", "up": False, "leads": 0}


def test_shards_without_a_leader_come_first_and_then_the_busiest() -> None:
    rows = top.shard_rows(survey(10.0, 0, 100), survey(12.0, 0, 300))
    assert [(row["shard"], row["entries_per_s"]) for row in rows] == [(2, None), (1, 100.0), (0, 0.0)]
    assert [row["size_bytes"] for row in rows] == [None, 4000, None]


def test_top_prints_as_often_as_requested(run: Run, cluster: LiveCluster) -> None:
    done = run("top", "-n", "2", "--every", "1ms", "-o", "jsonl")
    assert done.exit_code == 0
    assert [len(json.loads(line)["shards"]) for line in done.stdout.splitlines()] == [4, 4]
    table = run("top", "-n", "1", "--every", "1ms").stdout
    assert "\x1b" not in table
    assert table.splitlines()[1].split()[:3] == ["NODE", "UP", "LEADS"]


def test_hot_keys_are_shown_as_text(run: Run, cluster: LiveCluster) -> None:
    cluster.exchange("n1", "PUT", "/v1/kv/a%1B%5B2J%0A%FF", {}, b"v")
    for more in ((), ("--keys",)):
        table = run("top", "-n", "1", "--every", "1ms", *more).stdout
        assert r"a\x1b[2J\n\xff" in table
        assert "\x1b" not in table
