"""The records of the key index, and how a range is counted from them.

The index is a B-tree of the names of a tablet's keys, in which each block knows how many names lie below each
of its children. So a count reads two paths from the top to a leaf, and no value.

It is a buffered tree: created and deleted names wait in an inner block until enough have gathered for a
child. So writes of random keys do not each rewrite a leaf. A leaf is a block without children.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable

import msgspec

from kvstore.errors import Corrupt
from kvstore.store.format import keys

type Get = Callable[[bytes], bytes | None]


class Block(msgspec.Struct, array_like=True, gc=False):
    added: list[bytes] = []
    """The sorted names of existing keys that are stored in this block itself. In an inner block, they have
    not been passed down to the children yet."""
    removed: list[bytes] = []
    """The sorted names that the children still have, but that were deleted."""
    starts: list[bytes] = []
    """The name at which each child's range begins. The first child also takes all lower names."""
    children: list[int] = []
    counts: list[int] = []
    """The `count` of each child."""

    @property
    def count(self) -> int:
        return sum(self.counts) + len(self.added) - len(self.removed)


class Top(msgspec.Struct, array_like=True, gc=False):
    """The root of the index, stored in `keys.KEY_INDEX`. Most log entries rewrite no other record of the
    index, so it is kept small, with one child at most."""

    block: Block
    last_id: int
    rest: bytes | None
    """The keys from this one on are not indexed yet. None once the index is whole."""


_decode_block = msgspec.msgpack.Decoder(Block).decode
_CACHED_BYTES = 32 << 10
_cached: list[tuple[bytes | None, Block]] = [(None, Block())] * 256
"""Recent records and their blocks, by block id. Comparing a record is much quicker than hashing it."""
_decode_top = msgspec.msgpack.Decoder(Top).decode


def count(get: Get, start: bytes, end: bytes | None) -> int | None:
    """The number of keys in [start, end), or None if the tablet has no whole index."""
    top = read_top(get)
    if top is None or top.rest is not None:
        return None
    return _count(get, top.block, start or None, end) if end is None or start < end else 0


def _count(get: Get, block: Block, start: bytes | None, end: bytes | None) -> int:
    """Counts the names in [start, end) in the block and below it. None means that there is no bound on that
    side."""
    total = _count_names(block.added, start, end) - _count_names(block.removed, start, end)
    if not block.children:
        return total
    first = -1 if start is None else bisect_right(block.starts, start, 1) - 1
    last = len(block.children) if end is None else bisect_right(block.starts, end, 1) - 1
    if first == last:
        return total + _count(get, _shared_block(get, block.children[first]), start, end)
    if start is not None:
        total += _count(get, _shared_block(get, block.children[first]), start, None)
    if end is not None:
        total += _count(get, _shared_block(get, block.children[last]), None, end)
    return total + sum(block.counts[first + 1 : last])


def _count_names(names: list[bytes], start: bytes | None, end: bytes | None) -> int:
    return (len(names) if end is None else bisect_left(names, end)) - bisect_left(names, start or b"")


def is_whole(get: Get) -> bool:
    top = read_top(get)
    return top is not None and top.rest is None


def read_top(get: Get) -> Top | None:
    record = get(keys.KEY_INDEX)
    return None if record is None else _decode_top(record)


def read_block(get: Get, block_id: int) -> Block:
    return _decode_block(_record_of(get, block_id))


def _shared_block(get: Get, block_id: int) -> Block:
    """Like `read_block`, but the caller must not change the result. All counts pass the same upper blocks."""
    record = _record_of(get, block_id)
    known, block = _cached[slot := block_id % len(_cached)]
    if record != known:
        block = _decode_block(record)
        if len(record) <= _CACHED_BYTES:
            _cached[slot] = record, block
    return block


def _record_of(get: Get, block_id: int) -> bytes:
    record = get(keys.index_block(block_id))
    if record is None:
        raise Corrupt(f"block {block_id} of the key index is missing")
    return record
