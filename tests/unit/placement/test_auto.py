"""How many shards the policy `auto` wants."""

import pytest

from kvstore.placement.auto import SHARD_BYTES_MAX, auto_shards

LARGE = SHARD_BYTES_MAX + 1


@pytest.mark.parametrize(
    ("nodes", "replication", "shards"),
    [(1, 1, 4), (3, 3, 4), (5, 5, 4), (4, 3, 4), (12, 3, 8), (16, 3, 16), (100, 3, 64), (1000, 3, 512)],
)
def test_shards_grow_with_the_nodes(nodes: int, replication: int, shards: int) -> None:
    assert auto_shards(nodes, replication) == shards


def test_shards_double_while_most_are_large() -> None:
    assert auto_shards(3, 3, [LARGE, LARGE, LARGE, 0]) == 8
    assert auto_shards(3, 3, [SHARD_BYTES_MAX] * 4) == 4


def test_large_hash_tags_cause_no_split() -> None:
    assert auto_shards(3, 3, [100 * LARGE, 100 * LARGE, 0, 0]) == 4


def test_growth_ends_at_64_replicas_a_node_and_at_1024_shards() -> None:
    assert auto_shards(3, 3, [LARGE] * 32) == 64
    assert auto_shards(5, 3, [LARGE] * 64) == 64
    assert auto_shards(6, 3, [LARGE] * 64) == 128
    assert auto_shards(500, 3, [LARGE] * 1024) == 1024
