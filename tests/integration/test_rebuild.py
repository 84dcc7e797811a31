"""Real processes with RocksDB: a byte of a node's log is corrupted, and `kvctl shard rebuild` repairs it."""

import json
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from tests.support.local_cluster import LocalCluster, kvctl, served_cluster
from tests.support.processes import until

NEEDLE = b"needle-in-the-log-0150"


def rot(data: Path) -> None:
    for path in sorted((data / "wal").iterdir()):
        content = path.read_bytes()
        offset = content.find(NEEDLE)
        if offset >= 0:
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(b"N")
            return
    raise AssertionError("the needle is not in the log")


def roles(cluster: LocalCluster, node: str) -> dict[int, list[str]]:
    shown = kvctl(cluster, "shard", "ls", "-o", "json")
    rows: list[dict[str, Any]] = json.loads(shown.stdout)["shards"]
    return {row["id"]: [each["role"] for each in row["replicas"] if each["node"] == node] for row in rows}


@pytest.mark.slow
def test_a_rotten_replica_comes_back_by_one_command(tmp_path: Path) -> None:
    with served_cluster(tmp_path, shards=2) as cluster:
        with Client(*cluster.client.values()) as client:
            for number in range(300):
                client.put(f"key-{number}", f"needle-in-the-log-{number:04}")
        cluster.kill("n1")
        rot(cluster.data["n1"])
        cluster.start("n1")
        until(lambda: ["quarantined"] in roles(cluster, "n1").values())
        (shard,) = [shard for shard, mine in roles(cluster, "n1").items() if mine == ["quarantined"]]
        done = kvctl(cluster, "shard", "rebuild", str(shard), "n1", "--timeout", "30s")
        assert done.returncode == 0, done.stderr
        assert roles(cluster, "n1")[shard] in (["follower"], ["leader"])
        cluster.kill("n2")
        with Client(*cluster.client.values(), timeout=20) as client:
            for number in range(300):
                found = client.get(f"key-{number}")
                assert found is not None
                assert found.value == f"needle-in-the-log-{number:04}".encode()
        until(lambda: not any((cluster.data["n1"] / "tablets").glob(f"{shard}-1-*")))
        assert cluster.metrics("n1")["kv_quarantined_replicas"] == 0
