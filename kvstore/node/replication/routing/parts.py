"""Cuts a request into one part per shard, and cuts a part again if its shard has split meanwhile.

A shard that splits is *sealed*: it refuses every call with `ShardSealed`, and its children take over its
keys. Only the refused part is sent again. It inherits the doubt of the refused call (`BaseCall.is_doubtful`).

A session stores each result under the op's *index*. Indexes count the request's ops within a founding shard,
so an op keeps its index through any number of splits, and a retry finds its result in whichever child has it.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import compress
from typing import TYPE_CHECKING

import msgspec

from kvstore.base.runtime.promises import gather, spawn
from kvstore.errors import ShardSealed
from kvstore.node.replication.calls import ReadAnswer
from kvstore.placement import ShardMap
from kvstore.store.queries import Query
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.replication.routing.router import Router


class Part(msgspec.Struct, frozen=True, gc=False):
    """The items of a request that go to one shard."""

    shard: ShardId
    positions: list[int]
    """The places of the items in the request, in ascending order."""
    indexes: Sequence[int]
    """For each item, its index in the session (`RequestIdentity.numbered`). Reads ignore it."""
    is_doubtful: bool = False
    """A copy that was sent to an ancestor of the shard may have been applied. Pass this to the router."""

    def slice(self, first: int, end: int | None = None) -> Part:
        return Part(self.shard, self.positions[first:end], self.indexes[first:end], self.is_doubtful)

    def only(self, is_kept: Callable[[int], bool]) -> Part:
        """Return the part with only the items for whose positions `is_kept` is true."""
        kept = list(map(is_kept, self.positions))
        positions, indexes = list(compress(self.positions, kept)), list(compress(self.indexes, kept))
        return Part(self.shard, positions, indexes, self.is_doubtful)

    def cut(self, shard_map: ShardMap, key_at: Callable[[int], bytes], is_doubtful: bool) -> list[Part]:
        """Divide the part among the living shards. `key_at` returns the key of the item at a position."""
        index_at = dict(zip(self.positions, self.indexes, strict=True))
        return [
            Part(shard, positions, [index_at[each] for each in positions], is_doubtful)
            for shard, positions in grouped(shard_map, self.positions, key_at).items()
        ]


def grouped(
    shard_map: ShardMap, positions: Iterable[int], key_at: Callable[[int], bytes]
) -> dict[ShardId, list[int]]:
    by_shard: dict[ShardId, list[int]] = {}
    for position in positions:
        by_shard.setdefault(shard_map.shard_of(key_at(position)), []).append(position)
    return by_shard


def numbered(
    shard_map: ShardMap, by_shard: Mapping[ShardId, list[int]], counts: dict[ShardId, int]
) -> list[Part]:
    """Make parts from the positions of each shard's items, and give the items their indexes.

    `counts` holds the number of indexes that the request has used in each founding shard, and is updated."""
    families: dict[ShardId, list[ShardId]] = {}
    for shard in by_shard:
        families.setdefault(shard_map.founder_of(shard) if shard_map.sealed else shard, []).append(shard)
    parts = []
    for founder, shards in families.items():
        first = counts.get(founder, 0)
        if len(shards) == 1:
            positions = by_shard[shards[0]]
            parts.append(Part(shards[0], positions, range(first, first + len(positions))))
        else:
            positions = sorted(position for shard in shards for position in by_shard[shard])
            index_at = {position: index for index, position in enumerate(positions, first)}
            parts += (Part(each, by_shard[each], [index_at[at] for at in by_shard[each]]) for each in shards)
        counts[founder] = first + len(positions)
    return parts


async def ask_by_key[T](
    router: Router, keys: Sequence[bytes], ask: Callable[[Part], Awaitable[T]]
) -> list[tuple[Part, T]]:
    """Call `ask` for each shard's part of `keys`, all at once, and return the parts with their answers. If
    `ask` raises ShardSealed, the part is replaced by its pieces. Raises: the first other error of `ask`."""
    shard_map = router.shard_map
    parts = numbered(shard_map, grouped(shard_map, range(len(keys)), keys.__getitem__), {})
    return await _ask_parts(router, keys, ask, parts)


async def _ask_parts[T](
    router: Router, keys: Sequence[bytes], ask: Callable[[Part], Awaitable[T]], parts: list[Part]
) -> list[tuple[Part, T]]:
    """As a recursive closure this would form a cycle, and keep the request until the collector runs."""

    async def ask_one(part: Part) -> list[tuple[Part, T]]:
        try:
            return [(part, await ask(part))]
        except ShardSealed as sealed:
            pieces = part.cut(router.shard_map, keys.__getitem__, sealed.is_doubtful)
            return await _ask_parts(router, keys, ask, pieces)

    return [each for answers in await gather(spawn(ask_one(part)) for part in parts) for each in answers]


async def ask_shards[T](
    router: Router,
    shards: Iterable[ShardId],
    ask: Callable[[ShardId, bool], Awaitable[T]],
    is_doubtful: bool = False,
) -> dict[ShardId, T]:
    """Call `ask(shard, is_doubtful)` for all `shards` at once. A sealed shard is replaced by its living
    descendants, also if `ask` raises ShardSealed. Returns the answers in the order of `shards`, by the shard
    that gave them. Raises: the first other error of `ask`."""

    async def ask_one(shard: ShardId) -> dict[ShardId, T]:
        try:
            return {shard: await ask(shard, is_doubtful)}
        except ShardSealed as sealed:
            assert router.shard_map.is_sealed(shard), "`ask` has let out the refusal of another shard"
            return await ask_shards(router, (shard,), ask, sealed.is_doubtful)

    living = dict.fromkeys(each for shard in shards for each in router.shard_map.descendants_of(shard))
    found = await gather(spawn(ask_one(shard)) for shard in living)
    return {shard: answer for answers in found for shard, answer in answers.items()}


async def read_shards[A](
    router: Router, shards: Iterable[ShardId], query: Query[A], deadline: float
) -> dict[ShardId, ReadAnswer[A]]:
    """Send the same linearizable query to all the shards, as `ask_shards` does, and return each answer."""
    return await ask_shards(router, shards, lambda at, _: router.read(at, query, "linearizable", deadline))
