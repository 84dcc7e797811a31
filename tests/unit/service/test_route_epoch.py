from kvstore.placement import ShardMap
from kvstore.service.view.route_epoch import epoch_of, predates


def test_routes_predate_only_the_shards_that_later_splits_have_made() -> None:
    epoch, present = epoch_of(ShardMap(4, 1), 77), ShardMap(4, 2)
    assert {shard for shard in present.shards if predates(epoch, shard, present)} == {6, 7}


def test_the_huge_revisions_after_a_recovery_do_not_count_as_splits() -> None:
    assert predates(epoch_of(ShardMap(4), 1 << 51), 4, ShardMap(4, 1))
    assert epoch_of(ShardMap(1, 4095), (1 << 62) - 1) < 1 << 53
