"""A running cluster gets a second core on each machine and gives it up again, without a failed call."""

import json
import os
import re
import signal
import urllib.request

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from kvstore.client import Client
from tests.support.certificates import Certificates
from tests.support.counting import Load
from tests.support.local_cluster import LocalCluster

pytestmark = pytest.mark.slow

FILES = {"certificate": "certs/{node}.crt", "key": "certs/{node}.key", "ca": "certs/ca.crt"}
WAIT_S = 120


def text_of(cluster, name, path):
    with urllib.request.urlopen(cluster.url(name, path), timeout=10) as answer:
        return answer.read().decode()


def ask_etcd(cluster, path):
    with urllib.request.urlopen(f"http://{cluster.etcd['n1']}{path}", b"{}", timeout=30) as answer:
        return json.load(answer)


def restart_with(cluster, cores):
    document = yaml.safe_load(cluster.config.read_text())
    for row in document["nodes"]:
        row |= {"cores": cores, "core_ports": 17400}
    cluster.config.write_text(yaml.safe_dump(document))
    for name in cluster.names:
        assert cluster.stop(name) == 0
        cluster.start(name)
        cluster.wait_until(
            lambda name=name: text_of(cluster, name, "/readyz"), WAIT_S, f"{name} is not ready"
        )


def voters(cluster):
    shards = cluster.get("n1", "/v1/shards")["shards"]
    return {each["node"] for shard in shards for each in shard["replicas"] if each["role"] != "learner"}


def pids_of(cluster, node):
    return re.findall(rf"node {re.escape(node)} runs as process (\d+)", cluster.log("n1"))


def test_cores_are_added_to_a_running_cluster_and_taken_away(tmp_path):
    hosts = [f"127.44.{os.getpid() % 256}.{number}" for number in (1, 2, 3)]
    settings = {"tls": {"peer": FILES}, "storage": {"wal_segment_bytes": 1 << 20}}
    with LocalCluster(tmp_path, shards=4, hosts=hosts, etcd=True, settings=settings) as cluster:
        made = Certificates(tmp_path / "certs", "target")
        for name in cluster.names:
            made.node(name)
        cluster.start()
        cluster.wait_until_served(WAIT_S)
        load = Load("count", Client(*cluster.client.values(), timeout=60))
        try:
            restart_with(cluster, 2)
            cluster.wait_until(lambda: len(voters(cluster)) == 6, WAIT_S, "a core has no replica")
            assert {cluster.get("n1", "/v1/info")["node"] for _ in range(64)} == {"n1", "n1+2"}
            for _ in range(16):
                listed = ask_etcd(cluster, "/v3/cluster/member/list")
                ids = {each["name"]: each["ID"] for each in listed["members"]}
                assert ([*ids], listed["header"]["member_id"]) == (["n1", "n2", "n3"], ids["n1"])

            for node in ("n1", "n1+2"):
                os.kill(int(pids_of(cluster, node)[-1]), signal.SIGKILL)
                cluster.wait_until(lambda node=node: pids_of(cluster, node)[1:], WAIT_S, "no restart")
                load.wait_for_more(50)

            def has_metrics_of_both():
                families = list(text_string_to_metric_families(text_of(cluster, "n1", "/metrics")))
                series = {each.name: {s.labels["node"]: s.value for s in each.samples} for each in families}
                assert len(series) == len(families), "each family stands once"
                return series["kv_core_up"] == series["kv_build_info"] == {"n1": 1, "n1+2": 1}

            cluster.wait_until(has_metrics_of_both, WAIT_S, "a core has no metrics")

            restart_with(cluster, 1)
            cluster.wait_until(lambda: not [*tmp_path.glob("*/data/cores/*")], WAIT_S, "a core is left")
            assert voters(cluster) == {"n1", "n2", "n3"}
        finally:
            load.end()
        assert load.failures == []
        with Client(*cluster.client.values(), timeout=60) as client:
            assert {key: int(client.get(key).value) for key in load.counted} == load.counted
