from kvstore.node.splits.routes import with_children
from kvstore.placement import ShardMap
from kvstore.types import META_SHARD

A, B = ("n1", "n2"), ("n2", "n3")


def test_a_shard_without_a_placement_is_on_the_nodes_of_its_nearest_ancestor() -> None:
    assert with_children({0: A, 2: B}, ShardMap(1, 3), 0) == {0: A, 1: A, 2: B, 3: A, 4: A, 5: B, 6: B}


def test_a_retired_shard_is_left_out_but_still_passes_its_nodes_on() -> None:
    assert with_children({0: A, META_SHARD: B}, ShardMap(1, 1), 1) == {1: A, 2: A, META_SHARD: B}
