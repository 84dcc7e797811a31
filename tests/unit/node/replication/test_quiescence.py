"""Idle replicas get no ticks, without any visible change of behaviour."""

import pytest

from kvstore.store import commands
from tests.support.host_group import N1, N2, N3, HostGroup
from tests.support.shares import few


@pytest.fixture
def group() -> HostGroup:
    group = HostGroup(shards=2)
    group.lead(N1, 0, 1)
    group.run(2.0)
    return group


def awake(group: HostGroup) -> list[list[int]]:
    return [list(node.host.quiescence.awake) for node in group.nodes.values()]


def test_idle_replicas_quiesce_and_keep_their_leader(group: HostGroup) -> None:
    term = group[N1].replica().core.term
    for _ in range(20):
        assert awake(group) == [[], [], []]
        group.run(0.33)
    assert group[N1].replica().led_term == term


def test_a_write_wakes_the_replicas_of_its_shard_only(group: HostGroup) -> None:
    group.write(N2, commands.put(b"a", b"1"), shard=1).wait()
    group.run(0.01)
    assert awake(group) == [[1], [1], [1]]
    group.run(2.0)
    assert awake(group) == [[], [], []]


def test_the_promise_of_a_quiescent_follower_ends_when_it_would_have(group: HostGroup) -> None:
    core = group[N2].replica().core
    group.part(N1)
    group.part(N3)
    group.run(0.8)
    assert core.hears_leader
    group.run(0.25)
    assert not core.hears_leader


@pytest.mark.parametrize("consistency", few(["linearizable", "lease", "stale"], 1))
def test_a_read_gets_the_present_shard_clock(group: HostGroup, consistency: str) -> None:
    for _ in range(8):
        group.run(0.67)
        answer = group.read(N1, b"a", consistency).wait()
        assert group[N1].replica().stamp_ms(group[N1].now) - answer.clock_ms <= 55
