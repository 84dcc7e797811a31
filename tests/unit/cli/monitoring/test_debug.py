"""`kvctl debug`."""

import io
import json
import subprocess
import sys
import tarfile
import threading
from pathlib import Path

import pytest

from kvstore.base.runtime import stacks
from kvstore.cli.monitoring import doctor
from tests.support.live_cluster import LiveCluster, problem
from tests.unit.cli.conftest import Run, cluster_of


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "INTERVAL_S", 0)
    monkeypatch.setattr(stacks, "SAMPLE_COUNT", 3)


def files_in(archive: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {each.name.partition("/")[2]: tar.extractfile(each).read() for each in tar}


@pytest.mark.slow
@cluster_of(3)
def test_it_describes_the_nodes_that_answer_and_holds_no_secret(
    run: Run, cluster: LiveCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_TOKEN", "secret-token")
    run("put", "secret-key", "secret-value")
    for shard in cluster.map.shards:
        cluster.transfer(shard, "n1")
    dead = "n2" if cluster.ask("GET", "/v1/shards/meta")["leader"] == "n3" else "n3"
    cluster.stop(dead)
    monkeypatch.chdir(tmp_path)
    done = run("debug")
    assert (done.exit_code, f"node {dead}" in done.stderr) == (0, True), done.stderr
    archive = Path(done.stdout.strip())
    assert archive.stat().st_mode & 0o077 == 0
    found = files_in(archive.read_bytes())
    assert {"cluster.json", "doctor.json", "node-n1/metrics.txt", "node-n1/stacks.txt"} <= set(found)
    assert json.loads(found["node-n1/settings.json"])["limits"]["key_bytes_max"] == 4096
    assert f"node {dead}".encode() in found["problems.txt"]
    assert [name for name, content in found.items() if b"secret-" in content] == []
    assert run("debug", str(archive)).exit_code == 2


def test_without_the_list_of_nodes_it_asks_the_endpoints(run: Run, cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(404, "not-found") if seen.target == "/v1/nodes" else None
    found = files_in(run("debug", "-").stdout_bytes)
    assert any(name.endswith("/settings.json") for name in found)


def test_no_archive_is_made_of_nothing(run: Run, cluster: LiveCluster, tmp_path: Path) -> None:
    cluster.before = lambda seen: problem(403, "denied")
    assert run("debug", str(tmp_path / "a")).exit_code == 5
    cluster.stop()
    assert run("debug", str(tmp_path / "a"), "--timeout", "100ms").exit_code == 6
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_reader_that_goes_away_is_a_failure(cluster: LiveCluster) -> None:
    command = [sys.executable, "-m", "kvstore.cli", "debug", "-", "--endpoints", cluster.endpoints[0]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.close()
        assert b"incomplete" in process.stderr.read()
    assert process.returncode == 1


def test_stacks_show_where_a_thread_is_and_none_of_its_variables() -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def linger(password: str) -> None:
        has_begun.set()
        may_end.wait()

    threading.Thread(target=linger, args=("hunter2",), name="lingering").start()
    has_begun.wait()
    found = {stack: count for stack, count in stacks.sample_stacks().items() if "lingering;" in stack}
    may_end.set()
    assert sum(found.values()) == 3
    assert all(".linger (" in stack and "hunter2" not in stack for stack in found)
