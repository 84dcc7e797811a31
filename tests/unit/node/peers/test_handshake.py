"""The handshake: which peers are accepted, and which of a peer's addresses wins."""

import pytest
from msgspec.structs import replace

from kvstore import __version__
from kvstore.base.runtime.protocols import Lane
from kvstore.node.features import Features
from kvstore.node.peers.handshake import Addresses, Handshake
from kvstore.types import NodeId
from kvstore.wire.peer import PROTOCOL, Hello, NodeAddress

N1, N2, N3, N4 = NodeId("n1"), NodeId("n2"), NodeId("n3"), NodeId("n4")


def handshake_of(
    node: NodeId, cluster_id: bytes | None = None, cluster: str = "demo", features: Features | None = None
) -> Handshake:
    addresses = Addresses()
    addresses.announce(node, "host:1", "host:2")
    handshake = Handshake(
        cluster,
        node,
        5,
        b"hash",
        addresses,
        lambda other: other in (N1, N2),
        lambda other: other == N4,
        features or Features(),
    )
    handshake.cluster_id = cluster_id
    return handshake


def test_a_peer_of_the_same_cluster_is_accepted_whether_it_is_a_member_yet_or_not() -> None:
    mine = handshake_of(N1, b"a" * 16)
    assert mine.refusal(handshake_of(N2, b"a" * 16).hello(Lane.CONTROL)) is None
    assert mine.refusal(handshake_of(N2).hello(Lane.APPEND)) is None
    assert handshake_of(N1).refusal(handshake_of(N2, b"b" * 16).hello(Lane.SNAPSHOT)) is None


@pytest.mark.parametrize(
    ("theirs", "complaint"),
    [
        (handshake_of(N2, cluster="other").hello(Lane.CONTROL), "belongs to cluster 'other'"),
        (handshake_of(N2, b"b" * 16).hello(Lane.CONTROL), f"its id is {(b'b' * 16).hex()}"),
        (handshake_of(N1).hello(Lane.CONTROL), "another process calls itself n1"),
        (handshake_of(N3).hello(Lane.CONTROL), "n3 is not known to this node: `kvctl node add n3` says how"),
        (Hello(PROTOCOL + 1, "demo", None, N2, 0, 0, b"", NodeAddress(N2, 1, "", "")), "peer protocol"),
        (Hello(PROTOCOL, "demo", None, N2, 0, 9, b"", NodeAddress(N2, 1, "", "")), "lane 9"),
    ],
)
def test_a_peer_that_does_not_belong_is_refused_by_a_reason_that_names_it(
    theirs: Hello, complaint: str
) -> None:
    refusal = handshake_of(N1, b"a" * 16).refusal(theirs)
    assert refusal is not None
    assert complaint in refusal


def test_members_know_each_other_by_the_id_of_the_cluster_and_not_by_a_list() -> None:
    mine = handshake_of(N1, b"a" * 16)
    assert mine.refusal_of_caller(handshake_of(N3, b"a" * 16).hello(Lane.CONTROL)) is None


def test_an_empty_seed_listens_to_any_member_of_a_cluster_of_its_name() -> None:
    assert handshake_of(N1).refusal_of_caller(handshake_of(N3, b"a" * 16).hello(Lane.CONTROL)) is None
    assert "n3 is not known" in str(handshake_of(N1).refusal_of_caller(handshake_of(N3).hello(Lane.CONTROL)))


def test_a_removed_node_is_refused_by_that_reason_but_can_be_notified() -> None:
    mine, theirs = handshake_of(N1, b"a" * 16), handshake_of(N4, b"a" * 16).hello(Lane.CONTROL)
    assert "n4 was removed from cluster 'demo'" in str(mine.refusal_of_caller(theirs))
    assert mine.refusal(theirs) is None


def test_a_removed_machine_is_refused_under_the_id_of_any_core() -> None:
    theirs = handshake_of(NodeId("n4+2"), b"a" * 16).hello(Lane.CONTROL)
    assert "n4 was removed" in str(handshake_of(N1, b"a" * 16).refusal_of_caller(theirs))


def test_a_node_below_the_feature_level_is_refused_on_both_sides_and_learns_the_required_level() -> None:
    raised = Features()
    raised.rise(10)
    new, old = handshake_of(N1, features=raised), handshake_of(N2, features=Features(9))
    assert new.refusal(old.hello(Lane.CONTROL)) == (
        "node n2 runs release 0.10.0, and the cluster is at feature level 10: "
        "run release 0.11.0 or later there"
    )
    complaint = old.refusal(new.hello(Lane.CONTROL))
    assert f"node n2 runs release 0.10.0: run release {__version__} there, as n1 does" in complaint


def test_a_member_that_runs_below_the_oldest_level_is_refused_although_it_supports_that_level() -> None:
    theirs = replace(handshake_of(N2, b"a" * 16, features=Features(9)).hello(Lane.CONTROL), level=7)
    assert "n2 is at feature level 7" in handshake_of(N1, b"a" * 16).refusal(theirs)


def test_two_releases_work_together_while_the_level_is_what_both_support() -> None:
    new, old = handshake_of(N1), handshake_of(N2, features=Features(9))
    assert new.refusal(old.hello(Lane.CONTROL)) is None
    assert old.refusal(new.hello(Lane.CONTROL)) is None


def test_announcing_the_same_address_keeps_its_version_and_another_raises_it() -> None:
    addresses = Addresses()
    assert addresses.announce(N1, "a:1", "a:2").version == 1
    assert addresses.announce(N1, "a:1", "a:2").version == 1
    assert addresses.announce(N1, "b:1", "a:2").version == 2


def test_the_newer_announcement_wins_in_any_order_of_arrival() -> None:
    old, new = NodeAddress(N2, 3, "a:1", "a:2"), NodeAddress(N2, 4, "b:1", "b:2")
    for order in ([old, new], [new, old]):
        addresses = Addresses()
        for address in order:
            addresses.merge([address], me=N1)
        assert addresses.get(N2) == new
    assert not Addresses([new]).merge([old, new], me=N1)


def test_a_node_wins_against_its_own_past_that_others_remember() -> None:
    addresses = Addresses()
    addresses.announce(N1, "now:1", "now:2")
    assert addresses.merge([NodeAddress(N1, 9, "past:1", "past:2")], me=N1)
    assert addresses.get(N1) == NodeAddress(N1, 10, "now:1", "now:2")


def test_a_past_address_of_the_same_version_loses_too() -> None:
    addresses = Addresses()
    addresses.announce(N1, "now:1", "now:2")
    assert addresses.merge([NodeAddress(N1, 1, "past:1", "past:2")], me=N1)
    assert addresses.get(N1) == NodeAddress(N1, 2, "now:1", "now:2")
    assert not addresses.merge([NodeAddress(N1, 2, "now:1", "now:2")], me=N1)


def test_what_a_node_says_of_itself_wins_against_a_newer_memory_of_it() -> None:
    addresses = Addresses([NodeAddress(N2, 3, "past:1", "past:2")])
    reconciled = addresses.reconciled(NodeAddress(N2, 1, "now:1", "now:2"))
    assert reconciled == NodeAddress(N2, 4, "now:1", "now:2")
    assert addresses.merge([reconciled], me=N1)
    again = addresses.reconciled(NodeAddress(N2, 1, "now:1", "now:2"))
    assert not addresses.merge([again], me=N1), "said twice, it is no news"


def test_a_seed_list_is_dialled_until_the_node_itself_is_heard() -> None:
    addresses = Addresses([NodeAddress(node, 0, f"{node}:1", f"{node}:2") for node in (N1, N2, N3)])
    assert addresses.announce(N1, "n1:1", "n1:2").version == 1
    assert addresses.merge([NodeAddress(N2, 1, "moved:1", "moved:2")], me=N1)
    assert addresses.peers(but=N1) == {N2: "moved:1", N3: "n3:1"}


def test_peers_are_everybody_but_me() -> None:
    addresses = Addresses([NodeAddress(N1, 1, "a:1", ""), NodeAddress(N2, 1, "b:1", "")])
    assert addresses.peers(but=N1) == {N2: "b:1"}
    assert [each.node for each in addresses.as_message().addresses] == [N1, N2]


def test_a_removed_caller_is_accepted_only_if_its_removal_is_superseded() -> None:
    def with_map(node: NodeId, revision: int) -> Handshake:
        handshake = handshake_of(node, b"a" * 16)
        handshake.member_at = lambda _: revision
        handshake.locks_out = lambda _, member_at: member_at <= revision
        return handshake

    assert "was removed" in with_map(N1, 7).refusal_of_caller(with_map(N4, 7).hello(Lane.CONTROL))
    assert with_map(N1, 7).refusal_of_caller(with_map(N4, 8).hello(Lane.CONTROL)) is None
