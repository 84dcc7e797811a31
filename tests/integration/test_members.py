"""Real processes with RocksDB: nodes join, are removed and restarted, and clients notice nothing."""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from tests.support.local_cluster import LocalCluster, kvctl, served_cluster

WAIT_S = 120.0


@contextmanager
def writing(client: Client) -> Iterator[list[int]]:
    """Increments a counter while the block runs, and provides the last acknowledged value."""
    is_over, counted = threading.Event(), [0]

    def count() -> None:
        while not is_over.is_set():
            counted[0] = client.incr("counter").value
            time.sleep(0.01)

    writer = threading.Thread(target=count)
    writer.start()
    try:
        yield counted
    finally:
        is_over.set()
        writer.join()


def nodes(cluster: LocalCluster) -> dict[str, dict[str, Any]]:
    shown = kvctl(cluster, "node", "ls", "-o", "json", asked="n1")
    return {row["id"]: row for row in json.loads(shown.stdout)["nodes"]}


def wait_for_member(cluster: LocalCluster, name: str) -> None:
    end = time.monotonic() + WAIT_S
    while nodes(cluster).get(name, {}).get("state") != "member":
        assert time.monotonic() < end, f"{name} is not a member: {nodes(cluster)}"
        time.sleep(0.2)


def counter_of(client: Client) -> int:
    found = client.get("counter")
    assert found is not None
    return int(found.value)


@pytest.mark.slow
def test_a_node_is_replaced_by_another_while_a_client_writes(tmp_path: Path) -> None:
    with served_cluster(tmp_path, nodes=3, shards=2) as cluster:
        wait_for_member(cluster, cluster.join())
        with Client(cluster.client["n1"], cluster.client["n2"], timeout=20) as client:
            for number in range(100):
                client.put(f"key-{number}", b"x" * 1000)
            with writing(client) as counted:
                removed = kvctl(cluster, "node", "rm", "n3")
                assert removed.returncode == 0, removed.stderr
            assert cluster.wait_for_exit("n3") == 0
            cluster.kill("n2")
            assert counter_of(client) == counted[0] > 10
            assert all(client.get(f"key-{number}") is not None for number in range(100))
        cluster.start("n3")
        assert cluster.wait_for_exit("n3") == 1
        assert "node n3 was removed from cluster 'target'" in cluster.log("n3")


CALL_S_MAX = 5.0
"""Allows for an election on a busy machine."""


@pytest.mark.slow
def test_a_rolling_restart_fails_no_call(tmp_path: Path) -> None:
    with served_cluster(tmp_path, nodes=3, shards=4) as cluster:
        is_over, slowest, failures = threading.Event(), [0.0], []

        def call(number: int) -> None:
            counted = 0
            with Client(*cluster.client.values(), timeout=30) as client:
                while not is_over.is_set():
                    begun = time.monotonic()
                    try:
                        now = client.incr(f"count-{number}").value
                        found = client.get(f"count-{number}")
                    except Exception as error:  # noqa: BLE001 - any is one too many
                        failures.append(repr(error))
                        return
                    slowest[0] = max(slowest[0], (time.monotonic() - begun) / 2)
                    counted += 1
                    if now != counted or found is None or int(found.value) != counted:
                        failures.append(f"{now} and {found} instead of {counted}")

        callers = [threading.Thread(target=call, args=(number,)) for number in range(8)]
        for caller in callers:
            caller.start()
        for name in cluster.names:
            allowed = kvctl(cluster, "node", "can-stop", name, "--wait")
            assert allowed.returncode == 0, allowed.stderr
            assert cluster.stop(name) == 0
            other = next(each for each in cluster.names if each != name)
            assert kvctl(cluster, "node", "can-stop", other, asked=other).returncode == 7
            with Client(cluster.client[other], timeout=30) as client:
                for number in range(32):
                    client.put(f"missed-{number}", bytes(256 << 10))
            cluster.start(name)
            ready = partial(cluster.get, name, "/readyz?verbose=1")
            cluster.wait_until(lambda ready=ready: bool(ready()), 60, f"{name} is not ready")
        is_over.set()
        for caller in callers:
            caller.join()
        assert failures == []
        assert slowest[0] < CALL_S_MAX
