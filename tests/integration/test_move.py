"""Real processes with RocksDB: `kvctl shard move` brings a replica to another node while a client writes."""

import json
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from tests.support.local_cluster import LocalCluster, kvctl, served_cluster

KEYS = 300


def rows(cluster: LocalCluster) -> dict[int, dict[str, Any]]:
    shown = kvctl(cluster, "shard", "ls", "-o", "json")
    return {row["id"]: row for row in json.loads(shown.stdout)["shards"]}


@pytest.mark.slow
def test_replicas_move_while_a_client_writes(tmp_path: Path) -> None:
    # Otherwise the balancer would move the replicas again.
    by_hand = {"placement": {"moves_max": 0}}
    with served_cluster(tmp_path, nodes=4, shards=2, settings=by_hand) as cluster:
        with Client(*cluster.client.values(), timeout=20) as client:
            for number in range(KEYS):
                client.put(f"key-{number}", b"x" * 1000)
            is_over = threading.Event()
            written = 0

            def count() -> None:
                nonlocal written
                while not is_over.is_set():
                    written = client.incr("counter").value
                    time.sleep(0.01)

            writer = threading.Thread(target=count)
            writer.start()
            moved = {}
            for shard, row in rows(cluster).items():
                holders = [each["node"] for each in row["replicas"]]
                (target,) = set(cluster.data) - set(holders)
                # Move the leader's replica, which is the hardest case.
                arguments = ("--from", row["leader"], "--to", target, "--timeout", "60s")
                done = kvctl(cluster, "shard", "move", str(shard), *arguments)
                assert done.returncode == 0, done.stderr
                moved[shard] = row["leader"], target
            is_over.set()
            writer.join()
        for shard, (source, target) in moved.items():
            holders = [each["node"] for each in rows(cluster)[shard]["replicas"]]
            assert target in holders
            assert source not in holders
            deadline = time.monotonic() + 20
            while any((cluster.data[source] / "tablets").glob(f"{shard}-*")):
                assert time.monotonic() < deadline, f"the tablet of shard {shard} is still on {source}"
                time.sleep(0.2)
        cluster.kill(next(iter(moved.values()))[0])
        with Client(*cluster.client.values(), timeout=20) as client:
            counted = client.get("counter")
            assert counted is not None
            assert int(counted.value) == written > 10
            for number in range(KEYS):
                assert client.get(f"key-{number}") is not None
