"""Keeps a crowd at one of Go's mutexes from filling the log.

Each caller writes a Txn that sorts the keys of all earlier ones, and every later entry of the shard waits for
that work. So only a few Txns that sort the same range run at once, and other writes pass the rest.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime
from kvstore.store.etcd import selection, tree
from kvstore.store.etcd.ops import TreeResult

RUNNING_MAX: Final = 16


def sorted_range(root: tree.Tree) -> bytes | None:
    """The start of the first range that the tree sorts."""
    for each in tree.walk(root):
        if type(each) is tree.Range and each.range_end and not selection.is_in_key_order(each):
            return each.key
    return None


class SortingWrites:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lines: dict[bytes, deque[Promise[None]]] = {}
        """By the start of the range. The first `RUNNING_MAX` of a line have had their turn."""
        self._succeeded_s = 0.0

    async def run(self, start: bytes, write: Callable[[float], Awaitable[TreeResult]]) -> TreeResult:
        """`write` gets the seconds to add to its deadline: those of its wait in which other writes succeeded.
        So a long line causes no timeout, and prolongs none."""
        line, turn, began_s = self._lines.setdefault(start, deque()), Promise[None](), self._runtime.now()
        line.append(turn)
        try:
            if len(line) > RUNNING_MAX:
                await turn
            result = await write(max(0.0, self._succeeded_s - began_s))
            self._succeeded_s = self._runtime.now()
            return result
        finally:
            line.remove(turn)
            if len(line) >= RUNNING_MAX:
                self._runtime.call_soon(line[RUNNING_MAX - 1].resolve, None)
            elif not line:
                del self._lines[start]
