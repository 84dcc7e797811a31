"""Cutting a request by shard, the indexes of its ops, and cutting again after a split."""

import weakref
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.base.runtime.promises import spawn
from kvstore.errors import NoLeader, ShardSealed
from kvstore.node.replication.calls import in_doubt
from kvstore.node.replication.routing.parts import Part, ask_by_key, ask_shards, grouped, numbered
from kvstore.placement import ShardMap
from tests.support.api_node import InstantRouter

KEYS = [b"k%d" % number for number in range(40)]


def parts_of(shard_map: ShardMap, keys: list[bytes], counts: dict[Any, int]) -> list[Part]:
    return numbered(shard_map, grouped(shard_map, range(len(keys)), keys.__getitem__), counts)


def places(parts: list[Part]) -> dict[int, tuple[int, int]]:
    return {
        at: (part.shard, index)
        for part in parts
        for at, index in zip(part.positions, part.indexes, strict=True)
    }


@pytest.mark.slow
@given(st.sampled_from([1, 2, 4]), st.integers(0, 12), st.integers(0, 12), st.lists(st.sampled_from(KEYS)))
def test_an_op_has_one_index_whichever_map_cuts_it(
    founding: int, sealed: int, more: int, keys: list[bytes]
) -> None:
    maps = [ShardMap(founding, count) for count in (0, sealed, sealed + more)]
    counts: list[dict[Any, int]] = [{0: 3} for _ in maps]
    unsplit, older, newer = (parts_of(each, keys, used) for each, used in zip(maps, counts, strict=True))
    again = [piece for part in older for piece in part.cut(maps[2], keys.__getitem__, False)]
    expected = {at: (maps[2].shard_of(keys[at]), index) for at, (_, index) in places(unsplit).items()}
    assert places(newer) == places(again) == expected
    assert counts[0] == counts[1] == counts[2]


def test_only_the_refused_part_is_asked_again_and_it_inherits_the_doubt() -> None:
    router: Any = InstantRouter(2)
    asked = []

    async def ask(part: Part) -> int:
        asked.append((part.shard, part.is_doubtful))
        if part.shard == 0:
            router.learn_sealed(1)
            raise in_doubt(ShardSealed())
        return part.shard

    answers = spawn(ask_by_key(router, KEYS, ask)).result()
    assert sorted(asked) == [(0, False), (1, False), (2, True), (3, True)]
    assert {at: shard for part, shard in answers for at in part.positions} == dict(
        enumerate(map(router.shard_of, KEYS))
    )


def test_a_sealed_shard_is_answered_for_by_its_descendants_in_order() -> None:
    router: Any = InstantRouter(1)
    router.learn_sealed(1)

    async def ask(shard: int, is_doubtful: bool) -> bool:
        if shard == 1:
            router.learn_sealed(2)
            raise in_doubt(ShardSealed())
        return is_doubtful

    assert list(spawn(ask_shards(router, [0], ask)).result().items()) == [(3, True), (4, True), (2, False)]


def test_other_errors_are_raised() -> None:
    async def ask(*_: Any) -> None:
        raise NoLeader

    router: Any = InstantRouter(2)
    for asking in (ask_shards(router, [0, 1], ask), ask_by_key(router, KEYS, ask)):
        with pytest.raises(NoLeader):
            spawn(asking).result()


def test_an_answered_request_is_freed_without_the_collector() -> None:
    async def ask(part: Part) -> int:
        return part.shard

    reference = weakref.ref(ask)
    assert spawn(ask_by_key(InstantRouter(2), KEYS, ask)).result()
    del ask
    assert reference() is None
