"""A standby that is set back to a snapshot of its disks takes no batch that leaves a gap."""

from functools import partialmethod
from unittest.mock import patch

import pytest

from kvstore.store.standby.state import HOME_KEY
from tests.sim.stages.copied_standby import NAMES, all_at, copied
from tests.sim.stages.disk_snapshots import snapshot
from tests.sim.stages.script import Script
from tests.sim.stages.standby import Standby, cut, keys


def unreplicated(nodes: int = 1) -> Standby:
    """The invariants of Raft do not hold for a cluster that is set back."""
    with (
        patch("tests.sim.stages.script.ClusterInvariants") as invariants,
        patch.object(Script, "__init__", partialmethod(Script.__init__, replication=1)),
    ):
        invariants().after_event = lambda: None
        return copied(nodes)


def assert_refused(standby: Standby, step: dict) -> None:
    assert standby.step(step).get("reason") == "superseded", "a batch is taken after a gap"


def assert_resumes(standby: Standby) -> None:
    claimed = standby.claim()
    assert (claimed["cut_ms"], "position" in claimed) == (cut(1).begun_ms, True)
    assert standby.listed() == dict.fromkeys(NAMES, "1")
    standby.feed(all_at("4"), cut(4))
    assert (standby.promote()["whole"], standby.listed()) == (True, dict.fromkeys(NAMES, "4"))


def test_the_mirror_resumes_before_a_lost_cut() -> None:
    standby = unreplicated()
    set_back = snapshot(standby)
    standby.feed(all_at("2"), cut(2))
    set_back()
    assert_refused(standby, *standby.steps(cut(3)))
    assert_resumes(standby)


@patch("kvstore.backup_format.mirror.BATCH_ROWS", 8)
def test_a_cut_whose_staged_rows_are_lost_is_not_committed() -> None:
    standby = unreplicated()
    set_back = snapshot(standby)
    standby.feed(all_at("2"))
    set_back()
    assert_refused(standby, *standby.steps(cut(2)))
    assert_resumes(standby)


def test_a_cut_whose_commit_is_lost_is_not_continued() -> None:
    standby = unreplicated()
    standby.claim(is_full=True)
    [step] = standby.steps(keys(("only", "2")), cut(2))
    with patch("kvstore.store.standby.apply.may_commit", return_value=False):
        standby.step(step)
    assert_refused(standby, *standby.steps(cut(3)))
    assert_resumes(standby)


@pytest.mark.parametrize("has_ledger", [False, True])
@pytest.mark.parametrize("is_copied", [False, True])
def test_one_shard_that_is_set_back_needs_a_full_copy(has_ledger: bool, is_copied: bool) -> None:
    standby = unreplicated(nodes=2)
    home, processes = standby.cluster.shard_map.shard_of(HOME_KEY), standby.cluster.processes
    [name] = (name for name, each in processes.items() if (home in each.node.host.replicas) == has_ledger)
    set_back = snapshot(standby, name)
    standby.feed(all_at("2"), cut(2))
    set_back()
    if is_copied:
        assert_refused(standby, *standby.steps(cut(3)))
        assert "position" not in standby.claim()
        assert "position" not in standby.claim()
        standby.feed(all_at("4"), cut(4))
    assert standby.promote()["whole"] == is_copied
