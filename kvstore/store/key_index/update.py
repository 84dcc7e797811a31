"""Enters created and deleted keys in the key index (`tree.py`).

The index is replicated state and part of the state hash, so the sizes here are part of the log's format.
"""

from bisect import bisect_left
from collections import Counter
from itertools import pairwise
from typing import Final

import msgspec

from kvstore.store.format import keys
from kvstore.store.key_index.tree import Block, Top, read_block, read_top
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

TOP_BYTES: Final = 1 << 10
BLOCK_BYTES: Final = 12 << 10
"""The most bytes of names in a block. Beyond it a leaf splits, and an inner block passes names on to its
children."""
NAME_BYTES: Final = 16
"""When the size of a block is measured, each name counts as its length plus this many bytes, because even a
short name takes time to process."""
CHILDREN: Final = 16
"""An inner block splits if it has more children than this."""
NAMES_AT_ONCE: Final = 8192
"""At most this many names are added in one round, because sorting them cannot pause."""

_BLOCK_WORK: Final = 32
_encode = msgspec.msgpack.Encoder().encode


def settle(batch: WriteBatch) -> Steps[None]:
    """Brings the index, if the tablet has one, up to date with the batch."""
    created, deleted = batch.created, batch.deleted
    batch.created, batch.deleted = [], []
    if not (created or deleted) or (top := read_top(batch.get)) is None:
        return
    if created and deleted and not set(created).isdisjoint(deleted):
        gains, losses = Counter(created), Counter(deleted)
        created, deleted = list(gains - losses), list(losses - gains)
    if (rest := top.rest) is not None:
        created, deleted = [key for key in created if key < rest], [key for key in deleted if key < rest]
    yield from Update(batch, top).enter(created, deleted)


class Update:
    def __init__(self, batch: WriteBatch, top: Top) -> None:
        self._batch = batch
        self._top = top

    def enter(self, created: list[bytes], deleted: list[bytes]) -> Steps[None]:
        """Adds the `created` names to the index and removes the `deleted` names, writing the root and each
        block that changes. No name may be given twice."""
        block = self._top.block
        for at in range(0, max(len(created), len(deleted)), NAMES_AT_ONCE):
            _merge(block, created[at : at + NAMES_AT_ONCE], deleted[at : at + NAMES_AT_ONCE])
            if _bytes_of(block) > TOP_BYTES or _is_mostly_deleted(block):
                if block.children:
                    yield from self._pass_down(block, 0)
                while block.added or len(block.children) > 1:
                    block = self._top.block = self._store(block, self._new_id(), b"")
        self._batch.writes[keys.KEY_INDEX] = _encode(self._top)

    def _pass_down(self, parent: Block, at: int) -> Steps[None]:
        """Moves the buffered names that belong to child number `at` from `parent` into that child. The child
        is split if it grows too large, and removed if it becomes empty."""
        block_id = parent.children[at]
        block = read_block(self._batch.get, block_id)
        bounds = parent.starts[at] if at else b"", *parent.starts[at + 1 : at + 2]
        _merge(block, _take(parent.added, *bounds), _take(parent.removed, *bounds))
        while block.children and _must_pass_on(block):
            for child in _busiest_children(block):
                yield from self._pass_down(block, child)
        pieces, place = self._store(block, block_id, bounds[0]), slice(at, at + 1)
        parent.starts[place], parent.children[place] = pieces.starts, pieces.children
        parent.counts[place] = pieces.counts
        if self._batch.spend(_BLOCK_WORK * (1 + len(pieces.children))):
            yield

    def _store(self, block: Block, block_id: int, start: bytes) -> Block:
        """Writes a block, split into several blocks if it is too large, or deletes it if it is empty. Returns
        a new, unwritten block whose children are the blocks that were written."""
        parent, writes = Block(), self._batch.writes
        if not block.children and not block.added:
            writes[keys.index_block(block_id)] = None
            return parent
        for piece in _split_inner(block) if block.children else _split_leaf(block):
            if parent.children:
                block_id, start = self._new_id(), (piece.starts or piece.added)[0]
            writes[keys.index_block(block_id)] = _encode(piece)
            parent.starts.append(start)
            parent.children.append(block_id)
            parent.counts.append(piece.count)
        return parent

    def _new_id(self) -> int:
        self._top.last_id += 1
        return self._top.last_id


def _merge(block: Block, added: list[bytes], removed: list[bytes]) -> None:
    """Adds created and deleted names to a block. The creation and the deletion of the same name cancel each
    other."""
    added, block.removed = _without_common(added, block.removed)
    removed, block.added = _without_common(removed, block.added)
    if added:
        block.added = sorted(block.added + added)
    if removed:
        block.removed = sorted(block.removed + removed)


def _without_common(one: list[bytes], other: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    if not (one and other and (common := set(one).intersection(other))):
        return one, other
    return [name for name in one if name not in common], [name for name in other if name not in common]


def _take(names: list[bytes], start: bytes, end: bytes | None = None) -> list[bytes]:
    """Removes the names of a range from the list, and returns them."""
    place = slice(bisect_left(names, start), None if end is None else bisect_left(names, end))
    taken = names[place]
    del names[place]
    return taken


def _busiest_children(block: Block) -> list[int]:
    """Returns the indexes of the children for which the block has buffered at least the average number of
    names. The indexes are in descending order, so that splitting one child does not shift those that are
    still to be handled."""
    names = sorted(block.added + block.removed) if block.removed else block.added
    cuts = [0, *[bisect_left(names, start) for start in block.starts[1:]], len(names)]
    average = len(names) / len(block.children)
    return [at for at in reversed(range(len(block.children))) if cuts[at + 1] - cuts[at] >= average]


def _split_leaf(block: Block) -> list[Block]:
    names = block.added
    piece_count = min(len(names), -(-_bytes_of(block) // BLOCK_BYTES))
    if piece_count == 1:
        return [block]
    # The pieces get equal numbers of names, so a piece with long names may still be too large. Split each
    # piece again if needed.
    parts = (Block(names[low:high]) for low, high in _even_parts(len(names), piece_count))
    return [piece for part in parts for piece in _split_leaf(part)]


def _split_inner(block: Block) -> list[Block]:
    count = len(block.children)
    if count <= CHILDREN:
        return [block]
    return [
        Block(
            _take(block.added, b"", *block.starts[high : high + 1]),
            _take(block.removed, b"", *block.starts[high : high + 1]),
            block.starts[low:high],
            block.children[low:high],
            block.counts[low:high],
        )
        for low, high in _even_parts(count, -(-count // CHILDREN))
    ]


def _even_parts(count: int, part_count: int) -> list[tuple[int, int]]:
    return list(pairwise(count * part // part_count for part in range(part_count + 1)))


def _must_pass_on(block: Block) -> bool:
    # A block that is about to split must first pass its buffered deletions on to its children. Otherwise one
    # of its pieces might end up with more deletions than live names.
    will_split = len(block.children) > CHILDREN
    return _bytes_of(block) > BLOCK_BYTES or _is_mostly_deleted(block) or (will_split and bool(block.removed))


def _bytes_of(block: Block) -> int:
    names = block.added + block.removed if block.removed else block.added
    return len(b"".join(names)) + NAME_BYTES * len(names)


def _is_mostly_deleted(block: Block) -> bool:
    """Whether the block holds more deletions than live names. It then passes them on at once, so that the
    blocks below it are freed."""
    return len(block.removed) > block.count
