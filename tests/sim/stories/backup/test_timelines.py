"""A reader notices that its cluster was set back to a snapshot of its disks."""

from typing import Any
from unittest.mock import patch

import pytest

from kvstore.backup_format.changes import Diverged
from kvstore.backup_format.reader import Request
from tests.sim.clients.stream_clients import ChangeReader
from tests.sim.stages.change_stream import assert_like_a_backup, followed, grant, started
from tests.sim.stages.disk_snapshots import snapshot
from tests.sim.stages.script import N1, N2, N3, Script


def alone() -> Script:
    """The invariants of Raft do not hold for a cluster that is set back."""
    with patch("tests.sim.stages.script.ClusterInvariants"):
        script = Script(nodes=1)
    script.world.after_event = lambda: None
    script.start()
    return script


def assert_refused(reader: ChangeReader) -> None:
    cut_count, reader.lost = len(reader.cuts), None
    reader.script.run(3.0)
    assert (type(reader.lost), len(reader.cuts)) == (Diverged, cut_count), "two histories are spliced"


@pytest.mark.parametrize("is_same_term", [False, True])
@pytest.mark.parametrize("count", [1, 3, 9], ids=["fewer", "as many", "more"])
def test_other_writes_at_the_same_revisions_are_refused_for_good(is_same_term: bool, count: int) -> None:
    script = alone()
    reader = followed(script)
    set_back = snapshot(script)
    if is_same_term:
        script.kill(N1)
        script.start()
    script.fill(N1, 3, "undone")
    reader.caught_up()
    reader.kill()
    term = script.replica(N1).machine.applied_term
    set_back()
    for _ in range(2):
        script.fill(N1, count, "other")
        assert_refused(reader.restart())
    assert (script.replica(N1).machine.applied_term == term) == is_same_term


@pytest.mark.slow
def test_a_backup_is_not_continued_in_the_children_of_another_history() -> None:
    script = alone()
    followed(script).kill()
    set_back = snapshot(script)
    script.fill(N1, 3, "undone")
    reader = followed(script, reads=False)
    set_back()
    script.fill(N1, 9, "other")
    script.split(2)
    assert_refused(reader.restart())


def test_a_page_of_another_history_completes_no_cut() -> None:
    script = alone()
    reader = followed(script)
    reader.caught_up()
    set_back, send, held = snapshot(script), reader._send, []

    def hold_pages(request: Request, done: Any) -> None:
        held.append((request, done)) if request.target.endswith("/keys") else send(request, done)

    with patch.object(reader, "_send", hold_pages):
        script.fill(N1, 3, "undone")
        script.run_until(lambda: bool(held), 3.0, "a page is asked for")
    set_back()
    script.fill(N1, 9, "other")
    send(*held[0])
    assert_refused(reader)


def test_a_snapshot_with_all_copied_keys_is_followed_without_the_lost_leases() -> None:
    script = alone()
    reader = followed(script)
    script.fill(N1, 3)
    set_back = snapshot(script)
    for number in range(5):
        grant(script, f"undone-{number}")
    reader.caught_up()
    reader.kill()
    script.fill(N1, 3, "unseen")
    set_back()
    grant(script, "other")
    assert list(assert_like_a_backup(reader.restart()).leases) == [b"other"]


@pytest.mark.slow
def test_elections_a_power_cut_and_a_split_leave_it_one_history() -> None:
    script = started(shards=1)
    absent, present = followed(script), followed(script)
    absent.caught_up()
    absent.kill()
    for leader in (N2, N3, N1):
        script.lead(leader)
        script.fill(N1, 3, leader)
        present.caught_up()
    script.cut_power(N1, N2, N3)
    script.start()
    script.split(2)
    script.fill(N1, 3)
    assert assert_like_a_backup(absent.restart()).rows == present.caught_up().rows
    assert len({shard.timeline for cut, _ in present.cuts for shard in cut.position.shards}) >= 5
    script.check()
