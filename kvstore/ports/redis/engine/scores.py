"""Stores a sorted set: one record for each member with its score, and a `Tree` of the members by score.

A tree item is the score, in 8 bytes that sort like the number, followed by the member. Removing a large range
only unlinks tree pages, and the members' records stay until those pages are deleted. So while the tree has
such garbage, a member exists only if it is also in the tree."""

import struct
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from kvstore.ports.redis.engine.database import Collection, Database
from kvstore.ports.redis.engine.layout import Kind, hashed
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import Double, Reply
from kvstore.ports.redis.engine.tree import Tree

SCORE_BYTES: Final = 8
NAMED_BYTES_MAX: Final = 256
"""A member longer than this has only its first bytes and a digest in its record's key, and its full text in
the record's value. Long members do occur: Celery stores whole task results as members."""
_DOUBLE: Final = struct.Struct(">d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1


class SortedSet:
    """One sorted set, open for the duration of one command. Call `save` after changing it."""

    def __init__(self, database: Database, header: Collection) -> None:
        self.database = database
        self.header = header
        self.tree = Tree(database, header)

    def score(self, member: bytes) -> float | None:
        value = self.database.get(self._key(member))
        return unpack_score(value) if value is not None and self.is_live(member, value) else None

    def is_live(self, member: bytes, value: bytes) -> bool:
        """Returns False if the member was removed from the sorted set, and its record only awaits cleanup."""
        return not self.tree.has_garbage or self._has(value[:SCORE_BYTES] + member)

    def rank(self, member: bytes, score: float) -> int:
        return self.tree.rank(pack_score(score) + member)

    def count_below(self, score: float, or_equal: bool) -> int:
        return self.tree.rank((int.from_bytes(pack_score(score)) + or_equal).to_bytes(SCORE_BYTES))

    def ranks_by_name(self, low: bytes, high: bytes | None) -> Work[list[range]]:
        """Returns the ranks of the members in `[low, high)`. They are contiguous if all scores are equal."""
        tree = self.tree
        lowest = tree.item(0)[:SCORE_BYTES]
        if tree.item(tree.size - 1).startswith(lowest):
            return [range(tree.rank(lowest + low), tree.size if high is None else tree.rank(lowest + high))]
        spans: list[range] = []
        for first, run in tree.runs(0, tree.size):
            for rank, item in enumerate(run, first):
                member = item[SCORE_BYTES:]
                if low <= member and (high is None or member < high):
                    start = spans.pop().start if spans and spans[-1].stop == rank else rank
                    spans.append(range(start, rank + 1))
            yield from self.database.pace(len(run) // 8)
        return spans

    def set(self, member: bytes, score: float, old_score: float | None) -> None:
        if old_score is not None:
            rank = self.rank(member, old_score)
            self.tree.replace(rank, rank + 1)
        rank, packed = self.rank(member, score), pack_score(score)
        self.tree.replace(rank, rank, [packed + member])
        self.database.put(self._key(member), packed + member if len(member) > NAMED_BYTES_MAX else packed)

    def remove(self, start: int, stop: int) -> None:
        """Removes the members with `start <= rank < stop`."""
        for item in self.tree.replace(start, stop):
            self.database.delete(self._key(item[SCORE_BYTES:]))
        self.header.removed += stop - start

    def save(self) -> Work[None]:
        return self.tree.save(self.release)

    def release(self, item: bytes) -> None:
        """Deletes the record of a member that was removed from the tree, unless it was added again."""
        member = item[SCORE_BYTES:]
        value = self.database.get(self._key(member)) or b""
        if value[:SCORE_BYTES] == item[:SCORE_BYTES] and not self._has(item):
            self.database.delete(self._key(member))

    def _has(self, item: bytes) -> bool:
        self.database.work += 1
        rank = self.tree.rank(item)
        return rank < self.tree.size and self.tree.item(rank) == item

    def _key(self, member: bytes) -> bytes:
        if len(member) > NAMED_BYTES_MAX:
            member = member[:NAMED_BYTES_MAX] + blake2b(member, digest_size=32).digest()
        return self.header.members + hashed(member)


def sorted_set_of(database: Database, name: bytes) -> SortedSet | None:
    header = database.collection(name, Kind.ZSET)
    return None if header is None else SortedSet(database, header)


def store_items(
    database: Database, name: bytes, items: Iterable[bytes], deadline_ms: int | None = None
) -> Work[None]:
    """Creates a sorted set from tree items with distinct members, if there are any. `name` must not exist."""
    zset, size_bytes = None, 0
    for item in items:
        size_bytes += len(item)
        database.check_write(size_bytes)
        zset = zset or SortedSet(database, database.create(name, Kind.ZSET))
        zset.set(item[SCORE_BYTES:], unpack_score(item), None)
        yield from database.pace()
    if zset:
        zset.header.deadline_ms = deadline_ms
        yield from zset.save()


def flatten(database: Database, items: list[bytes], has_scores: bool) -> Work[list[Reply]]:
    """Turns tree items into a reply: each member, followed by its score if `has_scores`."""
    flat: list[Reply] = []
    for at, item in enumerate(items):
        flat.append(item[SCORE_BYTES:])
        if has_scores:
            flat.append(Double(unpack_score(item)))
        if at % 64 == 63:
            yield from database.pace(8)
    return flat


def pack_score(score: float) -> bytes:
    """Encodes a score in 8 bytes that sort like the number. Minus zero becomes zero."""
    bits = int.from_bytes(_DOUBLE.pack(score or 0.0))
    return (bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)).to_bytes(SCORE_BYTES)


def unpack_score(item: bytes) -> float:
    bits = int.from_bytes(item[:SCORE_BYTES])
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(SCORE_BYTES))[0]
    return score
