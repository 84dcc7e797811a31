"""One node with one shard grows under the unmodified clients and kvctl of both releases."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.local_cluster import kvctl, served_cluster
from tests.support.releases import FIRST_RELEASE, PROJECT, SECOND_RELEASE, released

PROGRAM = PROJECT / "tests" / "support" / "released_program.py"


@pytest.mark.slow
def test_released_programs_notice_neither_splits_nor_changes_of_replication(tmp_path: Path) -> None:
    with ExitStack() as stack:
        settings = {"placement": {"moves_max": 16}}
        cluster = stack.enter_context(served_cluster(tmp_path, nodes=1, shards=1, settings=settings))
        kv = stack.enter_context(Client(cluster.client["n1"], timeout=30))
        assert kvctl(cluster, "cache", "create", "pages", "--capacity", "1MiB").returncode == 0

        def start(revision: str) -> subprocess.Popen[str]:
            (place := tmp_path / revision).mkdir()
            program = subprocess.Popen(
                [sys.executable, "-P", str(PROGRAM), cluster.client["n1"], f"{revision}/"],
                cwd=released(revision, place),
                env=os.environ | {"PYTHONPATH": str(place), "PYTHONDONTWRITEBYTECODE": ""},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(program)
            stack.callback(program.kill)
            return program

        programs = [start(FIRST_RELEASE), start(SECOND_RELEASE)]

        def make_progress() -> None:
            for program in programs:
                print(file=program.stdin, flush=True)
            assert [program.stdout.readline() for program in programs] == ["ok\n"] * 2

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

        for program in programs:
            program.stdin.close()
        assert [program.wait(60) for program in programs] == [0, 0]
        assert [row["id"] for row in cluster.get("n5", "/v1/routes")["shards"]] == [*range(7, 15)]
        assert "Traceback" not in "".join(map(cluster.log, cluster.names))
