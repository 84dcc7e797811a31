"""Real processes that run as the same node: which of them stays refused. And the word of an operator."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from chaos.targets.local import LocalCluster
from kvstore.node.boot import refusal
from kvstore.node.rollback import rejoining
from tests.support.processes import patch_new_processes, until

pytestmark = pytest.mark.slow

LIMIT_S = 120.0


@contextmanager
def cloned(
    directory: Path, cores: int | None = None, nodes: tuple[str, ...] = ("n3",)
) -> Iterator[tuple[LocalCluster, LocalCluster]]:
    """A running cluster, and stopped copies of `nodes` that have addresses of their own."""
    with (
        LocalCluster(directory / "original", shards=1, cores=cores) as cluster,
        LocalCluster(directory / "copy", shards=1, cores=cores) as copy,
    ):
        cluster.start()
        cluster.wait_until_served()
        if cores:
            cluster.wait_for_cores(rest_s=0)
        text = cluster.config.read_text()
        for node in nodes:
            cluster.pause(node)
            until(lambda node=node: is_frozen(cluster.pid(node)), LIMIT_S)
            shutil.copytree(cluster.data[node], copy.data[node])
            cluster.resume(node)
            for old, new in ((cluster.client, copy.client), (cluster.peer, copy.peer)):
                text = text.replace(old[node], new[node])
        if cores:
            text = text.replace(*(f"core_ports: {each.core_ports['n3']}" for each in (cluster, copy)))
        copy.config.write_text(text)
        yield cluster, copy


def is_frozen(pid: int) -> bool:
    """Whether SIGSTOP has reached all threads of the process and of its children."""
    tasks = list(Path(f"/proc/{pid}/task").iterdir())
    children = (int(child) for task in tasks for child in (task / "children").read_text().split())
    is_stopped = all("State:\tT" in (task / "status").read_text() for task in tasks)
    return is_stopped and all(map(is_frozen, children))


def end_of(cluster: LocalCluster, node: str = "n3") -> int:
    until(lambda: cluster._processes[node].poll() is not None, LIMIT_S)
    return cluster._processes.pop(node).returncode


def marks(cluster: LocalCluster, node: str = "n3") -> list[Path]:
    return sorted(cluster.data[node].rglob("refused"))


@pytest.mark.parametrize("cores", [None, 2])
def test_a_refused_copy_stays_out_while_the_original_restarts(tmp_path: Path, cores: int | None) -> None:
    with cloned(tmp_path, cores) as (cluster, copy):
        copy.start("n3")
        assert end_of(copy) == 1
        assert "node n3 runs twice" in copy.log("n3")
        assert len(marks(copy)) == (cores or 1)
        cluster.kill("n3")
        copy.start("n3")
        assert end_of(copy) == 1
        assert "n3 cannot start: the cluster has refused" in copy.log("n3").splitlines()[-1]
        checked = subprocess.run(
            [*copy.command("n3"), "--check"], capture_output=True, text=True, check=False
        )
        assert (checked.returncode, "the cluster has refused" in checked.stderr) == (1, True)
        cluster.start("n3")
        cluster.wait_until_served()
        assert not marks(cluster)


def test_copies_of_two_nodes_are_marked_although_they_have_accepted_each_other(tmp_path: Path) -> None:
    nodes = ("n2", "n3")
    with cloned(tmp_path, nodes=nodes) as (cluster, copy):
        for node in nodes:
            copy.start(node)
        assert [end_of(copy, node) for node in nodes] == [1, 1]
        assert "link up: node=n2" in copy.log("n3")
        assert [(len(marks(copy, node)), marks(cluster, node)) for node in nodes] == [(1, [])] * 2
        cluster.wait_until_served()


def test_a_paused_original_whose_place_was_taken_exits_without_a_mark(tmp_path: Path) -> None:
    with cloned(tmp_path) as (cluster, copy):
        cluster.pause("n3")
        copy.start("n3")
        until(lambda: all(f"link up: node={each}" in copy.log("n3") for each in ("n1", "n2")), LIMIT_S)
        cluster.resume("n3")
        assert end_of(cluster) == 1
        assert "Keep the process that the cluster has accepted" in cluster.log("n3").splitlines()[-1]
        assert (marks(cluster), marks(copy)) == ([], [])


def vouch(directory: Path) -> list[str]:
    command = [sys.executable, "-m", "kvstore.cli", "node", "vouch", str(directory), "--yes", "-o", "json"]
    return [row["state"] for row in json.loads(subprocess.check_output(command))["nodes"]]


@pytest.mark.parametrize("cores", [None, 2])
def test_a_moved_directory_waits_for_a_dead_peer_until_the_operator_vouches(tmp_path: Path, cores) -> None:
    with cloned(tmp_path, cores, nodes=()) as (cluster, _):
        # For this long after its start, a node accepts `vouch` even if it does not wait.
        time.sleep(rejoining.PATIENCE_S + rejoining.PERIOD_S)
        assert set(vouch(cluster.data["n3"])) == {"did not wait"}
        cluster.kill("n1")
        cluster.kill("n3")
        shutil.copytree(cluster.data["n3"], tmp_path / "moved")
        cluster.wipe("n3")
        (tmp_path / "moved").rename(cluster.data["n3"])
        cluster.start("n3")

        def waits() -> bool:
            with suppress(OSError):
                troubles = cluster.get("n2", "/v1/cluster")["troubles"]
                return any(each["detail"].startswith("waits for n1") for each in troubles)
            return False

        until(waits, LIMIT_S)
        assert "votes" in vouch(cluster.data["n3"])
        cluster.wait_until_served()
        assert not list(cluster.data["n3"].rglob("vouched*"))


def test_a_refused_copy_takes_over_once_the_operator_has_vouched_for_it(tmp_path: Path) -> None:
    with cloned(tmp_path) as (cluster, copy):
        copy.start("n3")
        assert end_of(copy) == 1
        cluster.kill("n3")
        cluster.wipe("n3")
        copy.data["n3"].rename(cluster.data["n3"])
        assert vouch(cluster.data["n3"]) == ["may start"]
        cluster.start("n3")
        until(lambda: not list(cluster.data["n3"].glob("vouched*")), LIMIT_S)
        cluster.wait_until_served()
        assert cluster.is_running("n3")


def test_a_process_with_an_empty_directory_leaves_no_mark(tmp_path: Path) -> None:
    with cloned(tmp_path) as (_, copy):
        shutil.rmtree(copy.data["n3"])
        copy.start("n3")
        assert end_of(copy) == 1
        assert not marks(copy)


def test_a_copy_that_cannot_write_its_mark_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with cloned(tmp_path) as (_, copy):
        patch_new_processes(monkeypatch, tmp_path, refusal, FILE="absent/refused")
        copy.start("n3")
        assert end_of(copy) == 1
        assert "The refusal could not be recorded" in copy.log("n3").splitlines()[-1]
