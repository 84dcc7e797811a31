import random

import pytest

from kvstore.placement import ShardMap, token_of
from kvstore.types import META_SHARD

MAPS = [ShardMap(founding, sealed) for founding in (1, 2, 16) for sealed in (0, 1, 2, 3, 7, 15, 16, 21, 48)]


def bounds(shard_map, shard):
    first, last = shard_map.range_of(shard)
    return int(first, 16), int(last, 16)


@pytest.mark.parametrize("shard_map", MAPS, ids=lambda each: f"{each.founding}+{each.sealed}")
def test_the_living_shards_cover_every_token_once(shard_map):
    following = 0
    for shard in shard_map.shards:
        first, last = bounds(shard_map, shard)
        assert first == following
        assert shard_map.shard_of_token(first) == shard_map.shard_of_token(last) == shard
        following = last + 1
    assert following == 1 << 64
    assert len(shard_map.shards) == shard_map.count
    assert {shard_map.bits - shard_map.bits_of(shard) for shard in shard_map.shards} <= {0, 1}
    rng = random.Random(1)
    for key in (rng.randbytes(8) for _ in range(50)):
        assert shard_map.shard_of(key) == shard_map.shard_of_token(token_of(key))


@pytest.mark.parametrize("shard_map", MAPS, ids=lambda each: f"{each.founding}+{each.sealed}")
def test_descendants_share_out_the_range_of_a_sealed_shard(shard_map):
    for shard in range(shard_map.sealed):
        first, last = bounds(shard_map, shard)
        inside = tuple(each for each in shard_map.shards if first <= shard_map.start_of(each) <= last)
        assert shard_map.descendants_of(shard) == inside
        assert {shard_map.parent_of(child) for child in shard_map.children_of(shard)} == {shard}
        founder = ShardMap(shard_map.founding).shard_of_token(first)
        assert {shard_map.founder_of(each) for each in inside} == {founder}


def test_the_meta_shard_never_splits():
    shard_map = ShardMap(4, 9)
    assert shard_map.parent_of(META_SHARD) is None
    assert shard_map.descendants_of(META_SHARD) == (META_SHARD,)
