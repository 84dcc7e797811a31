"""Keeps a crowd at one of Go's mutexes from filling the log.

Each caller writes a Txn that sorts the keys of all earlier ones, and every later entry of the shard waits for
that work. So only a few Txns that sort the same range run at once, and other writes pass the rest.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.base.runtime.protocols import Runtime
from kvstore.base.runtime.semaphore import Semaphore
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
    def __init__(self, runtime: Runtime, factor: Callable[[], int]) -> None:
        self._runtime = runtime
        self._lines = defaultdict[bytes, Semaphore](lambda: Semaphore(runtime, RUNNING_MAX, factor))
        """By the start of the range."""
        self._succeeded_s = 0.0

    async def run(self, start: bytes, write: Callable[[float], Awaitable[TreeResult]]) -> TreeResult:
        """`write` gets the seconds to add to its deadline: those of its wait in which other writes succeeded.
        So a long line causes no timeout, and prolongs none."""
        line, began_s = self._lines[start], self._runtime.now()
        await line.acquire()
        try:
            result = await write(max(0.0, self._succeeded_s - began_s))
            self._succeeded_s = self._runtime.now()
            return result
        finally:
            line.release()
            if not line.held_count:
                del self._lines[start]
