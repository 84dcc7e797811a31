"""Lists of per-shard values keep their meaning for every key, whichever shards are split later."""

import pytest

from kvstore.errors import Compacted
from kvstore.node.watch.lineage import UnknownShards, collapse, inherit, spread
from kvstore.placement import ShardMap

KEYS = [b"%d" % number for number in range(100)]


def ids_of(shard_map):
    """A list in which each shard's value is its id."""
    return spread(shard_map.shards, shard_map, shard_map.shards)


def test_a_wider_shard_repeats_its_entry():
    assert list(ids_of(ShardMap(4))) == [0, 1, 2, 3]
    assert list(ids_of(ShardMap(4, sealed=1))) == [4, 5, 1, 1, 2, 2, 3, 3]
    assert list(ids_of(ShardMap(1, sealed=2))) == [3, 4, 2, 2]


def test_sealed_shards_may_be_listed_beside_their_siblings_children():
    assert list(spread("abc", ShardMap(2, sealed=6), [0, 4, 5])) == ["a", "a", "b", "c"]


@pytest.mark.parametrize("founding", [1, 4])
def test_the_first_bits_of_a_token_index_the_list_as_released_clients_expect(founding):
    for sealed in range(14):
        shard_map = ShardMap(founding, sealed)
        entries = ids_of(shard_map)
        index_of = ShardMap(len(entries)).shard_of
        assert [entries[index_of(key)] for key in KEYS] == [shard_map.shard_of(key) for key in KEYS]


@pytest.mark.parametrize("founding", [1, 4])
def test_every_later_map_gives_each_key_its_value(founding):
    maps = [ShardMap(founding, sealed) for sealed in range(14)]
    for old in maps:
        for new in maps[old.sealed :]:
            values = collapse(ids_of(old), new, new.shards, "list")
            assert values == inherit({shard: shard for shard in old.shards}, new, new.shards)
            assert all(values[new.shard_of(key)] == old.shard_of(key) for key in KEYS)


def test_an_earlier_map_reads_only_the_shards_whose_entries_agree():
    entries, old = ids_of(ShardMap(2, sealed=1)), ShardMap(2)
    assert collapse(entries, old, [1], "list") == {1: 1}
    with pytest.raises(UnknownShards):
        collapse(entries, old, [0], "list")


@pytest.mark.parametrize("count", [0, 2, 6])
def test_a_length_that_no_split_leads_to_is_compacted(count):
    with pytest.raises(Compacted, match="the cursor predates a restore"):
        collapse([7] * count, ShardMap(4), [0], "cursor")


def test_a_shard_inherits_from_its_nearest_ancestor_only():
    assert inherit({0: "far", 2: "near"}, ShardMap(2, sealed=6), [6, 8, 10]) == {6: "near", 8: "far"}
