"""One node with one shard grows under the unmodified client and kvctl of the last release."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.releases import LAST_RELEASE, released, released_program


@pytest.mark.slow
def test_released_programs_notice_neither_splits_nor_changes_of_replication(tmp_path: Path) -> None:
    with ExitStack() as stack:
        settings = {"placement": {"moves_max": 16}}
        cluster = stack.enter_context(served_cluster(tmp_path, nodes=1, shards=1, settings=settings))
        kv = stack.enter_context(Client(cluster.client["n1"], timeout=30))
        assert kvctl(cluster, "cache", "create", "pages", "--capacity", "1MiB").returncode == 0

        (place := tmp_path / "release").mkdir()
        make_progress = stack.enter_context(
            released_program(released(LAST_RELEASE, place), cluster.client["n1"])
        )

        def have_joined() -> bool:
            return [row["state"] for row in cluster.get("n1", "/v1/nodes")["nodes"]] == ["member"] * 5

        def change(**numbers: int) -> None:
            kv.fetch("PATCH", "/v1/cluster", numbers)
            cluster.wait_until(
                lambda: not kv.fetch("GET", "/v1/cluster")["resizing"], 120, f"{numbers} is not reached", 0.25
            )

        for _ in range(4):
            cluster.join()
        make_progress()
        cluster.wait_until(have_joined, 60, "nodes have not joined")
        change(replication=3)
        change(replication=5)
        change(shards=8)
        assert {len(row["replicas"]) for row in cluster.get("n1", "/v1/shards")["shards"]} == {5}
        change(replication=3)
        make_progress()

        assert [row["id"] for row in cluster.get("n5", "/v1/routes")["shards"]] == [*range(7, 15)]
        assert "Traceback" not in "".join(map(cluster.log, cluster.names))
