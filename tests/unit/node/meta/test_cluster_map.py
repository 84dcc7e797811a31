"""The copy of the meta shard's records that every node keeps."""

from kvstore.node.features import SETTINGS_KEY
from kvstore.node.meta.cluster_map import (
    REMOVED,
    ClusterMap,
    ClusterSettings,
    DesiredPlacement,
    NodeRecord,
    encode,
    node_key,
    placement_key,
)
from kvstore.placement import ShardMap
from kvstore.placement.splits import Splits
from kvstore.types import META_SHARD, NodeId, ShardId

N1, N2, N3 = (NodeId(f"n{number}") for number in (1, 2, 3))


def record(host: str, state: str = "member") -> NodeRecord:
    return NodeRecord("ab" * 16, f"{host}:7501", f"{host}:7401", host, "", 1.0, "0.9.0", 8, state)


def founded() -> ClusterMap:
    return ClusterMap({N1: record("h1"), N2: record("h2")}, ClusterSettings(3, 64))


def test_founders_are_members_before_they_have_a_record() -> None:
    found = founded()
    found.take([(node_key(N3), encode(record("h3")))], 5)
    assert found.present() == [N1, N2, N3]
    assert found.revision == 5


def test_a_removed_node_is_no_longer_present_but_stays_known() -> None:
    found = founded()
    found.take([(node_key(N2), encode(record("h2", REMOVED)))], 5)
    assert found.present() == [N1]
    assert found.nodes[N2].state == REMOVED


def test_desired_placements_come_and_go_also_that_of_the_meta_shard() -> None:
    found = founded()
    found.take(
        [
            (placement_key(META_SHARD), encode(DesiredPlacement((N2, N1)))),
            (placement_key(ShardId(3)), b'{"homes":["n1"]}'),
        ],
        5,
    )
    assert found.desired_placements == {
        META_SHARD: DesiredPlacement((N2, N1)),
        ShardId(3): DesiredPlacement((N1,)),
    }
    found.take([(placement_key(META_SHARD), None)], 6)
    assert found.desired_placements == {ShardId(3): DesiredPlacement((N1,))}


def test_a_listener_is_called_once_for_each_change_and_only_then() -> None:
    found, revisions = founded(), []
    found.on_change.append(lambda: revisions.append(found.revision))
    found.take([(node_key(N3), encode(record("h3"))), (SETTINGS_KEY, encode(ClusterSettings(5, 64)))], 5)
    found.take([(node_key(N3), encode(record("h3")))], 6)
    assert revisions == [5]
    assert found.settings.replication == 5


def test_a_copy_is_built_again_from_its_rows() -> None:
    found = founded()
    found.take(
        [
            (node_key(N3), encode(record("h3", REMOVED))),
            (placement_key(ShardId(1)), encode(DesiredPlacement((N2,)))),
        ],
        5,
    )
    again = ClusterMap({}, ClusterSettings(1, 1))
    again.take(found.rows(), 5)
    assert (again.nodes, again.desired_placements, again.settings) == (
        found.nodes,
        found.desired_placements,
        found.settings,
    )


def test_the_record_of_the_splits_has_its_golden_bytes_and_is_saved_only_if_it_is_set() -> None:
    golden = b'{"wanted":16,"is_auto":true,"copy_below":6,"sealed":3,"retired_below":2}'
    cluster_map = ClusterMap({}, ClusterSettings(3, 64))
    assert b"shards" not in dict(cluster_map.rows())
    cluster_map.take([(b"shards", golden)], 1)
    assert cluster_map.splits == Splits(16, True, 6, 3, 2)
    assert dict(cluster_map.rows())[b"shards"] == golden


def test_a_shard_without_a_desired_placement_has_that_of_its_nearest_ancestor() -> None:
    cluster_map, shard_map = ClusterMap({}, ClusterSettings(1, 64)), ShardMap(2, 6)
    cluster_map.take([(b"wish/0", b'{"homes":["n1"]}'), (b"wish/3", b'{"homes":["n2"]}')], 1)
    found = [cluster_map.desired_nodes(shard, shard_map) for shard in shard_map.shards]
    assert found == [("n1",)] * 2 + [("n2",)] * 2 + [None] * 4
