"""Reads the queue of a lock or an election for its waiters.

A queue is ordered by create revision, but its keys are stored by name. So a waiter must read them all to find
its predecessor. A node runs one read of a queue at a time, and the waiters that ask meanwhile share the next.
Otherwise n waiters that arrive or leave together would read n² keys."""

from kvstore.base.runtime.promises import Promise, then
from kvstore.ports.etcd.service.ranges import Found, Ranges
from kvstore.ports.etcd.service.reading import LargeReads, Reading
from kvstore.ports.etcd.service.space import Space
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdTxn
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.etcd.tree import Range, RangeResponse


class QueueReads:
    """Shares reads of a queue among its waiters. The caller must check the grants."""

    def __init__(self, backend: Backend, space: Space, large_reads: LargeReads) -> None:
        self._turns = backend.turns
        self._space = space
        self._large_reads = large_reads
        self._ranges = Ranges(backend, space)
        self._next: dict[Range, Promise[Found] | None] = {}
        """For each queue that is being read now: the promise of the following read, or None if no waiter has
        asked for another read yet."""

    def read(self, context: Context, key: bytes, range_end: bytes) -> Promise[Found]:
        """Returns the keys without values, oldest first, from a read that begins after this call. `context`
        must have no timeout of its own."""
        request = Range(key, range_end, sort_order=tree.ASCENDING, sort_target=tree.BY_CREATE, keys_only=True)
        is_idle = request not in self._next
        found = self._next[request] = self._next.get(request) or Promise()
        if is_idle:
            self._begin_soon(context, request)
        return found

    def _begin_soon(self, context: Context, request: Range) -> None:
        def begin(_: object) -> None:
            found, self._next[request] = self._next[request], None
            if found is None:
                del self._next[request]
            else:
                found.on_done(lambda _: self._begin_soon(context, request))
                then(self._read(context, request), found.settle)

        self._turns.next().on_done(begin)

    async def _read(self, context: Context, request: Range) -> Found:
        with Reading(self._large_reads, context) as reading:
            # Do not queue behind large reads, which would delay handing the lock over.
            reading.may_wait = False
            result = await self._space.read(EtcdRead(tree.packed(request)), reading.deadline)
            [first] = EtcdTxn.result_of(result).boxed
            assert first is not None, "only a replayed write lacks its response"
            return await self._ranges.complete(request, RangeResponse(*first), reading)
