"""What operators see of a machine with several cores."""

import json

import msgspec
import pytest

from kvstore.base.encoding.cluster_status import NodeRow
from kvstore.cli.cluster import node as node_commands
from kvstore.cli.monitoring import samples, top
from kvstore.client import Client
from kvstore.service.diagnosis import checks
from kvstore.service.diagnosis.load import cluster_load
from kvstore.service.diagnosis.samples import Metrics, NodeScrape
from kvstore.service.view.cluster_state import ReclaimedNodeRow
from kvstore.service.view.machines import machine_row, reclaimed_row
from kvstore.types import by_machine
from tests.support.kvctl import run_kvctl
from tests.support.status import node_row, sample_of

CORES = ("n1", "n1+2", "n1+3")


def machine(down=(), replicas=(1, 2, 3)):
    rows = [
        NodeRow(
            name,
            f"own:{count}",
            "",
            "",
            "",
            1.0,
            name not in down,
            state="down" if name in down else "member",
            replicas=count,
        )
        for name, count in zip(CORES, replicas, strict=False)
    ]
    return msgspec.to_builtins(machine_row(rows, "shared:1"))


def sample(at_s, down=()):
    values = {"kv_requests_total": 10 * at_s, "kv_disk_free_bytes": 5e8, "process_resident_memory_bytes": 7}
    series = [("kv_core_up", {"node": node}, node not in down) for node in CORES]
    series += [(name, {"node": node}, values[name]) for name in values for node in CORES if node not in down]
    scrapes = dict(samples.by_node(node_row(machine(down)), NodeScrape(Metrics(series))))
    return sample_of(at_s, {"replication": 1}, [machine(down)], [{"id": 0, "leader": "n1+3"}], scrapes)


@pytest.fixture
def answers(monkeypatch):
    """The answers that kvctl gets, in their order."""
    waiting = []
    monkeypatch.setattr(Client, "fetch", lambda *_, **__: waiting.pop(0))
    monkeypatch.setattr(node_commands, "POLL_S", 0)
    return waiting


def test_cores_are_ordered_by_number():
    assert by_machine(["n1+10", "n1+2", "n1", "n10"]) == {"n1": ["n1", "n1+2", "n1+10"], "n10": ["n10"]}


def test_a_single_node_keeps_its_row():
    row = machine(replicas=[1])
    assert (row["client"], "cores" in row) == ("own:1", False)


@pytest.mark.parametrize(
    ("down", "state"), [((), "member"), (["n1"], "degraded"), (["n1+2"], "degraded"), (CORES, "down")]
)
def test_a_machine_is_down_only_with_all_its_cores(down, state):
    row = machine(down)
    assert (row["state"], row["up"], row["replicas"], row["client"]) == (state, down != CORES, 6, "shared:1")
    assert [each["node"] for each in row["troubles"]] == (down if state == "degraded" else [])


def test_node_ls_shows_machines_or_cores(answers):
    answers += [{"nodes": [machine(["n1+2"])]} for _ in range(2)]
    _, row = run_kvctl("node", "ls", "-o", "table").stdout.splitlines()
    assert row.split()[-5:] == ["2/3", "degraded", "6", "0", "core_down"]
    rows = json.loads(run_kvctl("node", "ls", "--cores", "-o", "json").stdout)["nodes"]
    assert tuple(each["id"] for each in rows) == CORES


@pytest.mark.parametrize(("node", "unread_count"), [("n1+2", 1), ("n1", 0)])
def test_a_drain_waits_for_the_core_or_the_whole_machine(answers, node, unread_count):
    counts = [(0, 1, 1), (0, 0, 1), (0, 0, 0)]
    answers += [{"moves": 1}, *({"nodes": [machine(replicas=each)]} for each in counts)]
    assert run_kvctl("node", "drain", node).exit_code == 0
    assert len(answers) == unread_count


def test_load_is_summed_but_the_disk_counts_once():
    before, now = sample(1), sample(2, ["n1+2"])
    load = cluster_load(before, now)["nodes"]["n1"]
    assert (load["operations_per_s"], load["memory_bytes"], load["disk_free_bytes"]) == (20, 14, 5e8)
    assert top.node_rows(before, now) == [{"node": "n1", "up": True, "cores": "2/3", "leads": 1, **load}]
    assert [row.get("operations_per_s") for row in top.node_rows(before, now, by_core=True)] == [10, None, 10]


def test_doctor_does_not_take_cores_for_machines():
    found = {each.check: each for each in checks.examine(sample(1), sample(2, ["n1"]))}
    assert found["nodes"][1:3] == (checks.FAILED, "single cores are down: n1")
    assert found["disk space"].found == "running low: n1 0.5 GB"
    assert found["processor"].found == "not checked on n1"
    assert "add nodes until there are three" in found["copies"].next


def test_reclaim_sums_a_machine_and_names_a_silent_core():
    rows = [ReclaimedNodeRow("n1", 1, 10, 100, True), ReclaimedNodeRow("n1+2", 2, 20, 102, False)]
    assert reclaimed_row(rows) == ReclaimedNodeRow("n1", 3, 30, 102, False)
    row = reclaimed_row([*rows, ReclaimedNodeRow("n1+3", problem="does not answer")])
    assert (row.used_bytes, row.problem) == (None, "does not answer (n1+3)")


@pytest.mark.parametrize("command", ["aside ls", "wal dump", "quarantine lift", "quarantine lost"])
def test_offline_commands_name_the_other_cores(tmp_path, command):
    (tmp_path / "cores/2").mkdir(parents=True)
    assert f"run the command on {tmp_path}/cores/2 too" in run_kvctl(*command.split(), str(tmp_path)).stderr
