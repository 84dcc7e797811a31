"""Makes the key index deep with few keys, and checks it against the keys."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from unittest.mock import patch

from kvstore.node.disk import layouts
from kvstore.store import Engine
from kvstore.store.format import keys
from kvstore.store.key_index import tree, update


@contextmanager
def tiny_blocks() -> Iterator[None]:
    with (
        patch.multiple(update, TOP_BYTES=40, BLOCK_BYTES=100, CHILDREN=3, NAMES_AT_ONCE=20),
        patch.multiple(layouts, INDEXED_KEYS_MIN=3, INDEX_STEP_KEYS=7),
    ):
        yield


def blocks_of_seed(seed: int) -> AbstractContextManager[None]:
    """One seed in two has an index. The others have too few keys for one."""
    return tiny_blocks() if seed % 2 else nullcontext()


def index_problem(engine: Engine) -> str | None:
    """Describes how the index differs from the keys, if it does."""
    unreached = {key for key, _ in engine.scan(keys.index_block(0), b"u")}
    problems = []

    def names_in(block: tree.Block) -> list[bytes]:
        unreached.difference_update(map(keys.index_block, block.children))
        below = [names_in(tree.read_block(engine.get, child)) for child in block.children]
        if list(map(len, below)) != block.counts or 0 in block.counts:
            problems.append(f"has the wrong counts {block.counts}")
        return sorted([*block.added, *(name for each in below for name in each if name not in block.removed)])

    if (top := tree.read_top(engine.get)) is not None:
        end = keys.HEAD_END if top.rest is None else keys.HEAD + top.rest
        stored, indexed = [key[1:] for key, _ in engine.scan(keys.HEAD, end)], names_in(top.block)
        if indexed != stored or top.block.count != len(stored):
            problems.append(f"differs from the keys in {sorted({*indexed} ^ {*stored})[:5]}")
    if unreached:
        problems.append(f"has leaked {len(unreached)} blocks")
    return f"the key index {problems[0]}" if problems else None
