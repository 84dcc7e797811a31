"""Watch positions survive encoding, sort like their changes, and are refused if they are from another
store."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.base.encoding import api
from kvstore.errors import Compacted, InvalidArgument
from kvstore.node.watch.positions import before, behind, locate, revision_of, seal_all, seal_some, unseal
from kvstore.placement import ShardMap
from kvstore.types import ShardId

MAP = ShardMap(4)
SHARDS = [ShardId(number) for number in range(4)]
ats = st.one_of(
    st.integers(0, 1 << 40).map(behind),
    st.builds(before, st.integers(1, 1 << 40), st.integers(0, 10_000)),
)


def read(text, shard_map, wanted):
    return {shard: start.at for shard, start in locate(unseal(text), shard_map, wanted).items()}


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(ats, min_size=4, max_size=4))
def test_a_position_over_all_shards_is_read_as_it_was_written(stands: list[int]) -> None:
    assert read(seal_all(stands), MAP, SHARDS) == dict(zip(SHARDS, stands, strict=True))
    assert read(seal_all(stands), MAP, SHARDS[2:3]) == {SHARDS[2]: stands[2]}


@settings(max_examples=60, deadline=None)
@given(ats)
def test_a_position_in_one_shard_is_read_as_it_was_written(at: int) -> None:
    assert read(seal_some({SHARDS[3]: at}), MAP, [SHARDS[3]]) == {SHARDS[3]: at}


def test_a_position_has_the_revisions_ahead_until_it_has_passed_them() -> None:
    for at, left in ((behind(4), (6, 9)), (before(6, 1), (6, 9)), (behind(6), (9,)), (behind(9), ())):
        assert unseal(seal_all([at, behind(1)], [(6, 9), ()])) == [(at, left), (behind(1), ())]
        assert unseal(seal_some({SHARDS[3]: at}, {SHARDS[3]: (6, 9)})) == {SHARDS[3]: (at, left)}


@pytest.mark.parametrize("offsets", [[0], [-1], [2, 2], [2, 1], [None], [True], [1 << 63], [*range(1, 2000)]])
def test_malformed_revisions_ahead_are_refused(offsets: list[Any]) -> None:
    with pytest.raises(InvalidArgument):
        unseal(api.seal("pos", [[4, 0, *offsets]]))


def test_positions_sort_as_changes_do() -> None:
    in_order = [behind(0), before(1, 1), before(1, 2), behind(1), before(2, 1), behind(2)]
    assert in_order == sorted(in_order)
    assert behind(1) == before(2)
    assert revision_of(before(7, 3)) == 7


def test_a_position_in_one_shard_does_not_do_for_others() -> None:
    sealed = seal_some({SHARDS[1]: behind(4)})
    for wanted in (SHARDS, SHARDS[:1]):
        with pytest.raises(InvalidArgument, match="narrower"):
            read(sealed, MAP, wanted)


@pytest.mark.parametrize(
    "content",
    [[1, 2, 3, -1], [1, 2, 3, None], [1, 2, 3, [4]], [1, 2, 3, [4, 0]], [1, 2, 3, [4, 1 << 24]]],
)
def test_what_was_sealed_but_is_no_position_is_refused(content: list[Any]) -> None:
    with pytest.raises(InvalidArgument):
        read(api.seal("pos", content), MAP, SHARDS)


def test_a_position_of_a_store_with_other_shards_is_compacted() -> None:
    """The position is from the store whose backup was restored into this store."""
    for sealed in (seal_all([behind(1), behind(2)]), seal_some({ShardId(99): behind(4)})):
        with pytest.raises(Compacted):
            read(sealed, MAP, SHARDS[:1])


def test_other_sealed_strings_are_no_positions() -> None:
    with pytest.raises(InvalidArgument):
        read(api.seal("cursor", [1, 2, 3, 4]), MAP, SHARDS)


def test_the_form_of_a_scans_position_stays() -> None:
    """Clients keep positions over upgrades."""
    assert seal_all([behind(1), behind(2)]) == api.seal("pos", [1, 2])
    assert seal_some({ShardId(3): before(6, 2)}) == api.seal("pos", [{3: [5, 2]}])
