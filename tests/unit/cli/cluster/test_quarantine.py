"""kvctl quarantine lift and quarantine lost, on data directories that the tests build."""

import json
import os
import shutil
from pathlib import Path

import pytest

from kvstore.files import OsFiles
from kvstore.node.boot.identity import DataDirectory
from kvstore.raft.messages import Configuration, SnapshotMeta
from kvstore.store import Machine, MemoryEngines
from kvstore.types import META_SHARD, Incarnation, LogIndex, NodeId, ReplicaId, ShardId, Term
from kvstore.wal import Quarantined, ShardCreated, SnapshotInstalled, Wal, WalSettings
from kvstore.wire.boot_messages import MEMBER
from tests.compat.peer_samples import PROPOSAL
from tests.support.other_user import NOBODY
from tests.unit.cli.conftest import Run

FIRST = Incarnation(1)
VOTERS = Configuration((ReplicaId("n1/1"),))
DENIED = "tablet {} does not open: cannot open tablet {}: Permission denied"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """Shard 0 and the meta shard were quarantined by mistake, shard 1 for real damage."""
    held = DataDirectory.open(OsFiles(), str(tmp_path), "c", NodeId("n1"))
    log, _ = Wal.open(
        OsFiles(), str(tmp_path / "wal"), WalSettings(segment_bytes=1 << 16), held.identity.directory
    )
    for shard in (ShardId(0), ShardId(1), META_SHARD):
        name = f"{shard}-1-aa"
        log.append([ShardCreated(shard, FIRST, name, VOTERS)])
        reason = "batch 5 is damaged" if shard == 1 else DENIED.format(name, name)
        log.append([Quarantined(shard, FIRST, reason)])
        machine = Machine(MemoryEngines(OsFiles()).open(str(tmp_path / "tablets" / name)))
        machine.bootstrap(VOTERS)
        machine.flush()()
    log.close()
    held.release()
    return tmp_path


def states(run: Run, *arguments: str) -> dict[int | str, str]:
    shown = run("quarantine", *arguments, "-o", "json")
    return {row["shard"]: row["state"] for row in json.loads(shown.stdout)["replicas"]}


def test_the_plan_is_shown_first_and_carried_out_when_confirmed(run: Run, data: Path) -> None:
    shown = run("quarantine", "lift", str(data))
    assert shown.exit_code == 7, "one of them is damaged"
    assert "must stay in quarantine" in shown.stderr
    assert "kvctl shard rebuild" in shown.stderr
    for _ in range(2):
        assert states(run, "lift", str(data)) == {0: "whole", 1: "stays", "meta": "whole"}
    assert states(run, "lift", str(data), "--yes") == {0: "lifted", 1: "stays", "meta": "lifted"}
    assert states(run, "lift", str(data)) == {1: "stays"}


def test_a_tablet_that_is_gone_for_good_is_given_up(run: Run, data: Path) -> None:
    meta = SnapshotMeta(LogIndex(9), Term(1), VOTERS)
    directory = OsFiles()
    held = DataDirectory.open(directory, str(data), "c", NodeId("n1"))
    log, _ = Wal.open(directory, str(data / "wal"), WalSettings(1 << 16), held.identity.directory)
    log.append([ShardCreated(ShardId(5), FIRST, "5-1-aa", VOTERS)])
    log.append([SnapshotInstalled(ShardId(5), FIRST, "5-1-bb", meta)])
    log.close()
    held.release()
    assert states(run, "lost", str(data)) == {5: "missing"}
    assert states(run, "lost", str(data), "--yes") == {5: "given up"}
    assert states(run, "lost", str(data)) == {}
    assert states(run, "lift", str(data))[5] == "stays"


@pytest.mark.slow
def test_the_lost_log_of_a_node_that_joined_after_the_founding_is_given_up(run: Run, tmp_path: Path) -> None:
    held = DataDirectory.open(OsFiles(), str(tmp_path), "c", NodeId("n9"))
    held.save_with(stage=MEMBER, accepted=PROPOSAL)
    held.release()
    assert run("quarantine", "lost", str(tmp_path), "--yes").exit_code == 0
    log, recovered = Wal.open(OsFiles(), str(tmp_path / "wal"), WalSettings(), held.identity.directory)
    log.close()
    assert (recovered.is_new, recovered.has_lost_track) == (False, True)


def test_a_running_node_and_a_strange_directory_are_refused_in_one_line(run: Run, data: Path) -> None:
    held = DataDirectory.open(OsFiles(), str(data), "c", NodeId("n1"))
    refused = run("quarantine", "lift", str(data))
    held.release()
    assert (refused.exit_code, refused.stdout) == (1, "")
    assert "in use by another process" in refused.stderr
    assert len(refused.stderr.splitlines()) == 1
    assert "not a node's data directory" in run("quarantine", "lift", str(data / "wal")).stderr
    assert run("quarantine", "lift", str(data / "nowhere")).exit_code == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes files for others")
def test_what_root_makes_there_belongs_to_the_nodes_user(run: Run, data: Path) -> None:
    for each in [data, *data.rglob("*")]:
        shutil.chown(each, NOBODY, NOBODY)
    assert states(run, "lift", str(data), "--yes")[0] == "lifted"
    assert {each.stat().st_uid for each in data.rglob("*")} == {NOBODY}
