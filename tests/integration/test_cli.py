"""kvctl and the clients against a real cluster of three processes, started by `kvctl demo`."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import AsyncClient, Client, Conflict

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
KVCTL = (sys.executable, "-m", "kvstore.cli")
READY_S = 30.0


def environment(**more: str) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("KVCTL_")}
    return kept | {"PYTHONPATH": str(ROOT)} | more


def kvctl(*arguments: str, endpoints: str, stdin: bytes | None = None) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [*KVCTL, *arguments],
        input=stdin,
        capture_output=True,
        env=environment(KVCTL_ENDPOINTS=endpoints),
        cwd=ROOT,
        timeout=60,
        check=False,
    )


class Demo:
    def __init__(self, shown: dict[str, Any]) -> None:
        self.endpoints = ",".join(shown["endpoints"])
        self.nodes = {node["id"]: node for node in shown["nodes"]}

    def __call__(self, *arguments: str, stdin: bytes | None = None) -> subprocess.CompletedProcess[bytes]:
        return kvctl(*arguments, endpoints=self.endpoints, stdin=stdin)


@pytest.fixture(scope="module")
def demo() -> Iterator[Demo]:
    process = subprocess.Popen(
        [*KVCTL, "demo", "--shards", "4", "-o", "jsonl"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        # Otherwise the balancer of a new cluster would move leaders while a test moves them by hand.
        env=environment(KVSTORE_PLACEMENT_MOVES_MAX="0"),
        cwd=ROOT,
    )
    assert process.stdout is not None
    line = process.stdout.readline()
    if not line:
        _, complaint = process.communicate()
        pytest.fail(complaint.decode())
    yield Demo(json.loads(line))
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == 0


def test_an_export_of_one_prefix_fills_another_store(demo: Demo) -> None:
    demo("put", "from/a", "-", "--ttl", "1h", "--content-type", "image/png", stdin=b"\x00\xff")
    demo("lease", "grant", "1m", "--id", "exported")
    demo("put", "from/b", "here", "--lease", "exported")
    taken = demo("export", "from/")
    assert taken.returncode == 0, taken.stderr
    assert demo("lease", "revoke", "exported").returncode == 0
    reserved = b'{"key": "_locks/x", "value": "1"}\n'
    done = demo("import", stdin=taken.stdout.replace(b"from/", b"to/") + reserved)
    assert done.returncode == 1
    assert done.stderr.startswith(b"line 3: ")
    first, second = (json.loads(line) for line in demo("export", "to/").stdout.splitlines())
    assert 3_500_000 < first.pop("ttl_ms") <= 3_600_000
    assert first.pop("ttl_from_ms")
    assert first == {"key": "to/a", "value_b64": "AP8=", "content_type": "image/png"}
    assert second == {"key": "to/b", "value": "here", "lease": "exported", "lease_ttl_ms": 60_000}


def test_a_backup_of_a_living_store_is_whole(demo: Demo, tmp_path: Path) -> None:
    demo("put", "kept", "-", "--ttl", "1h", stdin=b"\x00\xff")
    made = demo("backup", "create", str(tmp_path / "b"), "-o", "json")
    assert made.returncode == 0, made.stderr
    assert json.loads(made.stdout)["keys"] >= 1
    assert demo("backup", "verify", str(tmp_path / "b")).returncode == 0


def test_a_cold_demo_runs_a_command() -> None:
    """`tests.bench.cold_start` measures how long this takes."""
    command = f"{' '.join(KVCTL)} put a 1 && {' '.join(KVCTL)} get a"
    done = subprocess.run(
        [*KVCTL, "demo", "--wait", "60s", "--exec", command],
        capture_output=True, env=environment(), cwd=ROOT, timeout=100, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, b"1"), done.stderr.decode()


def test_values_survive_the_way_there_and_back(demo: Demo) -> None:
    for key, value in [("plain", b"text"), ("a/b c?d#e%", b"\x00\xff\n"), ("käse", b"")]:
        assert demo("put", key, "-", stdin=value).returncode == 0
        assert demo("get", key).stdout == value
    assert demo("get", "absent").returncode == 3


def test_conditions_counters_and_deletes_work(demo: Demo) -> None:
    assert demo("put", "cas", "1", "--if-absent").returncode == 0
    assert demo("put", "cas", "2", "--if-absent").returncode == 4
    revision = json.loads(demo("get", "cas", "-o", "json").stdout)["revision"]
    assert demo("put", "cas", "2", "--if-revision", str(revision)).returncode == 0
    assert demo("put", "cas", "3", "--if-revision", str(revision)).returncode == 4
    assert demo("incr", "count", "--by", "5").stdout == b"5\n"
    assert demo("incr", "count", "--max", "5").returncode == 1
    assert demo("put", "cas", "4", "--prev").stdout == b"2"
    assert json.loads(demo("del", "cas", "-o", "json").stdout)["deleted"] == 1


def test_lists_cover_all_shards_in_order(demo: Demo) -> None:
    with Client(*demo.endpoints.split(",")) as client, client.batch() as batch:
        for number in range(1200):
            batch.put(f"list/{number:04}", str(number))
    listed = demo("ls", "list/", "-o", "raw").stdout.decode().split()
    assert listed == [f"list/{number:04}" for number in range(1200)]
    assert demo("ls", "list/", "--count").stdout == b"1200\n"
    assert demo("ls", "list/", "--reverse", "-n", "1", "-o", "raw").stdout == b"list/1199\n"
    assert demo("del", "--prefix", "list/", "--yes", "-o", "raw").returncode == 0
    assert demo("ls", "list/", "-o", "raw").stdout == b""


def test_the_cluster_can_be_looked_at_and_leaders_moved(demo: Demo) -> None:
    status = json.loads(demo("cluster", "status", "-o", "json").stdout)
    assert status["health"] == "ok"
    assert status["shards_without_leader"] == []
    nodes = json.loads(demo("node", "ls", "-o", "json").stdout)["nodes"]
    assert [node["id"] for node in nodes] == ["n1", "n2", "n3"]
    for target in ("n1", "n2", "n3"):
        moved = demo("shard", "transfer", "2", "--to", target, "--timeout", "10s")
        assert moved.returncode == 0, moved.stderr.decode()
        shards = json.loads(demo("shard", "ls", "-o", "json").stdout)["shards"]
        assert shards[2]["leader"] == target
    explained = json.loads(demo("explain", "some key", "-o", "json").stdout)
    assert explained["leader"] == shards[explained["shard"]]["leader"]


def test_a_bench_reports_and_checks(demo: Demo) -> None:
    done = demo("bench", "mixed", "-n", "300", "-c", "8", "--keys", "50", "-o", "json", "--check", "p99<1us")
    assert done.returncode == 7
    figures = json.loads(done.stdout)
    assert (figures["requests"], figures["errors"]) == (300, 0)


async def test_the_asyncio_client_says_what_the_blocking_one_says(demo: Demo) -> None:
    endpoints = demo.endpoints.split(",")
    async with AsyncClient(*endpoints) as kv:
        written = await kv.put("both", b"1", content_type="text/plain", prev=True)
        assert written.prev is None
        with pytest.raises(Conflict) as caught:
            await kv.put("both", b"2", if_revision=written.revision + 100)
        assert caught.value.fields["current_revision"] == written.revision
        async with kv.batch() as batch:
            put, got = batch.put("both", "3", prev=True), batch.get("both")
        assert put.result().prev is not None
        assert got.result().value == b"3"  # type: ignore[union-attr]
        item = await kv.get("both", revision=written.revision)
        with Client(*endpoints) as blocking:
            assert blocking.get("both", revision=written.revision) == item
            stale = blocking.get("both", consistency="stale", max_staleness=30.0)
            assert stale is not None
            assert stale.staleness_s is not None
        assert [found.key async for found in kv.scan(prefix="both")] == [b"both"]
        assert (await kv.delete("both", prev=True)).prev.value == b"3"  # type: ignore[union-attr]


def test_counters_are_exact_while_a_node_is_killed(demo: Demo) -> None:
    """Must run last: it leaves the cluster of this module with two nodes."""
    with Client(*demo.endpoints.split(","), timeout=20.0) as client:
        before = [client.incr(f"exact/{number}").value for number in range(8)]
        os.kill(demo.nodes["n1"]["pid"], signal.SIGKILL)
        after = [client.incr(f"exact/{number}").value for number in range(8)]
    assert before == [1] * 8
    assert after == [2] * 8
