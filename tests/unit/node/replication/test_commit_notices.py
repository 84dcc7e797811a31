"""Followers with readers learn of commits promptly; other followers cost no extra messages."""

import pytest

from kvstore.node.replication import commit_notices
from kvstore.node.replication.commit_notices import NOTICE_S
from kvstore.raft.messages import Heartbeat
from kvstore.store import commands
from kvstore.wire import peer
from tests.support.host_group import N1, N2, SHARD, HostGroup, value_of


@pytest.fixture
def group() -> HostGroup:
    group = HostGroup()
    group.lead(N1)
    return group


def write(group: HostGroup, number: int) -> None:
    group.write(N1, commands.put(b"a", b"%d" % number)).wait()
    group.run(2 * NOTICE_S + 0.005)


def test_a_lone_write_is_known_to_be_committed_at_once(group: HostGroup) -> None:
    write(group, 1)
    assert value_of(group.read(N2, b"a", "stale").wait()) == b"1"


def test_followers_at_which_nobody_reads_get_few_notices(group: HostGroup) -> None:
    sent = group.watch(peer.RaftMessages, N1)
    for number in range(40):
        write(group, number)
    notices = [
        each for each in sent if isinstance(each.messages[0], Heartbeat) and not each.messages[0].round
    ]
    assert len(notices) <= 16


def test_a_follower_with_a_watch_applies_every_write_promptly(group: HostGroup) -> None:
    group[N2].host.on_applied[SHARD] = lambda: None
    for number in range(40):
        write(group, number)
        assert group[N2].replica().machine.applied == group[N1].replica().machine.applied


def test_a_watch_at_a_follower_waits_for_no_timer(group: HostGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_notices, "NOTICE_S", 60.0)
    group[N2].host.on_applied[SHARD] = lambda: None
    for number in range(40):
        write(group, number)
        assert group[N2].replica().machine.applied == group[N1].replica().machine.applied


def test_a_read_at_a_follower_without_a_commit_notice_waits_for_no_heartbeat(group: HostGroup) -> None:
    for number in range(0, 40, 4):
        for step in range(4):
            write(group, number + step)
        assert value_of(group.read(N2, b"a").wait(0.01)) == b"%d" % (number + 3)
