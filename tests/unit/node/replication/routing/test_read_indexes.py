"""Reads are confirmed by one exchange between two nodes, and by a round where that is not enough."""

import pytest
from msgspec.structs import replace

from kvstore.store import commands
from kvstore.types import ReplicaId
from kvstore.wire import peer
from tests.support.host_group import N1, N2, N3, HostGroup, value_of


def quiet_group(nodes: int = 3, shards: int = 1) -> HostGroup:
    group = HostGroup(nodes, shards)
    group.lead(N1, *range(shards))
    group.write(N1, commands.put(b"a", b"1")).wait()
    group.run(1.0)
    return group


@pytest.mark.parametrize(("node", "frames"), [(N1, 4), (N2, 2)])
def test_the_reads_of_all_shards_share_one_exchange_and_wake_no_shard(node, frames) -> None:
    group = quiet_group(shards=8)
    for each in group.nodes.values():
        each.host.hooks.send_heartbeats = lambda: None
    group.run(0.01)
    raft, before = group.watch(peer.RaftMessages), group.network.counts["sent"]
    reads = [group.read(node, b"a", shard=shard) for shard in range(8) for _ in range(3)]
    group.run(0.02)
    assert [value_of(read.answer) for read in reads] == [b"1"] * 3 + [None] * 21
    assert (group.network.counts["sent"] - before, raft) == (frames, [])


@pytest.mark.parametrize("node", [N1, N2])
def test_a_group_of_five_needs_a_round(node) -> None:
    group = quiet_group(nodes=5)
    before = group[N1].replica().core.round
    assert value_of(group.read(node, b"a").wait()) == b"1"
    assert group[N1].replica().core.confirmed_round > before


@pytest.mark.parametrize("node", [N1, N2])
def test_without_a_term_in_the_messages_a_round_confirms(node) -> None:
    group = quiet_group()
    before = group[N1].replica().core.round
    group.network.sift = lambda source, target, message: (
        replace(message, replica=None, term=0)
        if isinstance(message, peer.IndexRequest | peer.IndexReply)
        else message
    )
    assert value_of(group.read(node, b"a").wait(0.05)) == b"1"
    assert group[N1].replica().core.confirmed_round > before


def test_a_leader_does_not_wait_for_a_silent_follower() -> None:
    group = quiet_group()
    group.part(N2)
    assert value_of(group.read(N1, b"a").wait(0.02)) == b"1"


def test_a_leader_asks_only_the_quickest_follower_until_that_falls_silent() -> None:
    group, asked = quiet_group(), []

    def note(source, target, message):
        if isinstance(message, peer.IndexRequest):
            asked.append(target)
        return message

    group.network.sift = note
    for _ in range(20):
        asked.clear()
        assert value_of(group.read(N1, b"a").wait()) == b"1"
        if len(asked) == 1:
            break
    [quickest] = asked
    group.part(quickest)
    for limit_s in (group[N1].host.settings.tick_s + 0.02, *[0.02] * 50):
        assert value_of(group.read(N1, b"a").wait(limit_s)) == b"1"


def test_a_leader_whose_requests_are_lost_confirms_by_a_round() -> None:
    group = quiet_group()
    group.network.sift = lambda _, __, message: None if isinstance(message, peer.IndexRequest) else message
    assert value_of(group.read(N1, b"a").wait()) == b"1"


@pytest.mark.parametrize("claimed", ["n2/2", "n3/1"])
def test_the_answer_of_another_incarnation_or_node_confirms_nothing(claimed) -> None:
    group = quiet_group()
    group.part(N3)

    def forge(source, target, message):
        if isinstance(message, peer.IndexReply):
            return replace(message, replica=ReplicaId(claimed))
        return None if isinstance(message, peer.RaftMessages) else message

    group.network.sift = forge
    read = group.read(N1, b"a")
    group.run(0.5)
    assert not read.is_done


def test_a_forgotten_peer_confirms_nothing_until_it_has_answered_a_later_round() -> None:
    group = quiet_group()
    replica, other = group[N1].replica(), group[N2].replica().me
    core = replica.core
    assert core.read_index_with(other, core.term) == core.commit
    replica.peer_damaged(other)
    assert core.read_index_with(other, core.term) is None
    group.run(1.0)
    assert core.read_index_with(other, core.term) == core.commit
