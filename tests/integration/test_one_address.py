"""`kvctl doctor` and `top` where the nodes' own addresses cannot be reached."""

import json

import pytest

from kvstore.cli.monitoring import samples
from tests.support.kvctl import run_kvctl
from tests.support.local_cluster import served_cluster
from tests.support.processes import until

pytestmark = pytest.mark.slow


def test_the_endpoint_relays_the_metrics_of_all_nodes(tmp_path, monkeypatch):
    tried = []

    def unreachable(address, *_, **__):
        tried.append(address)
        raise TimeoutError

    def run(*words):
        return json.loads(run_kvctl("--endpoints", cluster.client["n1"], *words, "-o", "json").stdout)

    monkeypatch.setattr(samples, "request_once", unreachable)
    with served_cluster(tmp_path, nodes=3, shards=2) as cluster:
        report = until(lambda: "not checked" not in str(found := run("doctor")) and found)
        assert {each["check"]: each["state"] for each in report["checks"]}["nodes"] == "ok"
        tried.clear()
        top = run("top", "--count", "1", "--every", "100ms")
    assert [each["memory_bytes"] > 0 for each in top["nodes"]] == [True] * 3
    assert None not in [each["size_bytes"] for each in top["shards"]]
    assert len(tried) == 3, "each address costs one timeout"
