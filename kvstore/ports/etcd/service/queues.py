"""etcd's locks and elections, which are both a queue of keys.

Each contender has the key `NAME/LEASE`, with the lease's id in hex, attached to that lease. The key with the
lowest create revision holds the lock or leads the election. Go's client builds the same queue by itself, so
its users and those of this service exclude each other."""

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from kvstore.base.runtime.promises import Promise
from kvstore.errors import KvError, Unavailable
from kvstore.node.watch.events import Event
from kvstore.ports.etcd.service.checks import require_read, require_write
from kvstore.ports.etcd.service.keys import Keys
from kvstore.ports.etcd.service.leases import EtcdLeases
from kvstore.ports.etcd.service.queue_reads import QueueReads
from kvstore.ports.etcd.service.space import Space
from kvstore.ports.etcd.service.watches import Wanted, Watch, Watches, row_of_item
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store.etcd import tree
from kvstore.store.etcd.space import KeyValue
from kvstore.store.etcd.tree import Compare, Delete, Put, Range, Txn
from kvstore.store.ops import Packed

DEFAULT_TTL_S: Final = 60
"""A contender that names no lease gets a new one with this TTL."""


class Place(NamedTuple):
    """A contender's place in a queue."""

    key: bytes
    create_revision: int
    lease: int


class Queues:
    """Needs the grants for the keys under `NAME/`. Operations that wait end when `until` is done."""

    def __init__(
        self, backend: Backend, space: Space, keys: Keys, leases: EtcdLeases, watches: Watches
    ) -> None:
        self._backend = backend
        self._keys = keys
        self._reads = QueueReads(backend, space, keys.large_reads)
        self._leases = leases
        self._watches = watches

    async def acquire(
        self, context: Context, name: bytes, lease: int, value: bytes, until: Promise[None]
    ) -> tuple[int, Place | None]:
        """Joins the queue and waits to be its first. Returns the revision and the place, or None as the place
        if its key was deleted meanwhile. After an error, or the end of `until`, the queue is left."""
        step = _Step(self._backend, context)
        if not lease:
            require_write(context.caller, *_range_of(name))
            lease = (await self._leases.grant(step, DEFAULT_TTL_S)).number
        key = b"%b/%x" % (name, lease)
        # If the key exists already, it keeps its place in the queue, but is written again. Its new revision
        # makes the `_withdrawal` of an earlier call fail, which could otherwise arrive late and delete the
        # key while this call holds the lock.
        join: list[tree.Tree] = [Put(key, value, lease), Range(key)]
        joined = await self._keys.run(step, Txn([_is_empty(name)], join, join))
        mine = KeyValue(*joined.response.responses[1].rows[0])
        place = Place(key, mine.create_revision, lease)
        if joined.response.succeeded and not until.is_done:
            return joined.revision, place
        try:
            return await self._await_turn(_Step(self._backend, context), name, place, until)
        except KvError:
            # If this fails too, the key goes with its lease.
            with contextlib.suppress(KvError):
                await self._keys.run(step, _withdrawal(name, mine))
            raise

    async def proclaim(self, context: Context, place: Place, value: bytes) -> int | None:
        """Replaces a contender's value. Returns the revision, or None if it has lost its place."""
        ran = await self._keys.run(context, Txn([_is_kept(place)], [Put(place.key, value, place.lease)], []))
        return ran.revision if ran.response.succeeded else None

    async def resign(self, context: Context, place: Place) -> int:
        return (await self._keys.run(context, Txn([_is_kept(place)], [Delete(place.key)], []))).revision

    async def first(self, context: Context, name: bytes) -> tuple[int, KeyValue | None]:
        """Returns the revision, and the first of the queue if it is not empty."""
        ran = await self._keys.run(context, _first_of(name))
        return ran.revision, KeyValue(*ran.response.rows[0]) if ran.response.rows else None

    async def observe(
        self,
        context: Context,
        name: bytes,
        tell: Callable[[int, KeyValue], Awaitable[None]],
        until: Promise[None],
    ) -> None:
        """Reports the revision and the first key of the queue, whenever that key or its value changes."""
        step, changes = _Step(self._backend, context), _Changes(self._watches, context, until)
        told = None
        while not until.is_done:
            self._backend.guard.authenticate_again(step)
            revision, first = await self.first(step, name)
            if first is None:
                event = await changes.next(Wanted(*_range_of(name), revision + 1, has_deletes=False))
                revision, first = _written(event)
            while first is not None:
                if first != told:
                    await tell(revision, told := first)
                revision, first = _written(await changes.next(Wanted(first.key, b"", revision + 1)))

    async def _await_turn(
        self, step: _Step, name: bytes, place: Place, until: Promise[None]
    ) -> tuple[int, Place | None]:
        """Each contender waits only for the one before it, so a release wakes one of them."""
        changes = _Changes(self._watches, step, until)
        while True:
            _check_waiting(until)
            self._backend.guard.authenticate_again(step)
            require_read(step.caller, *_range_of(name))
            found = await self._reads.read(step, *_range_of(name))
            _check_waiting(until)
            rows = found.rows
            start = bisect_left(rows, place.create_revision, key=_create_revision_of)
            stop = bisect_right(rows, place.create_revision, key=_create_revision_of)
            if all(KeyValue(*row).key != place.key for row in rows[start:stop]):
                return found.revision, None
            if not start:
                return found.revision, place
            gone = Wanted(KeyValue(*rows[start - 1]).key, b"", found.revision + 1, has_puts=False)
            # Free the rows before waiting, or every waiter would keep its own copy of the queue.
            del found, rows
            await changes.next(gone)


def _check_waiting(until: Promise[None]) -> None:
    if until.is_done:
        raise Unavailable("the caller has stopped waiting")


def _range_of(name: bytes) -> tuple[bytes, bytes]:
    return name + b"/", name + b"0"


def _first_of(name: bytes) -> Range:
    return Range(*_range_of(name), limit=1, sort_order=tree.ASCENDING, sort_target=tree.BY_CREATE)


def _create_revision_of(row: Packed) -> int:
    return KeyValue(*row).create_revision


def _is_empty(name: bytes) -> Compare:
    """Returns a compare that holds if the queue is empty. It reads at most one key."""
    return Compare(*_range_of(name), tree.CREATE, tree.EQUAL, 0)


def _is_kept(place: Place) -> Compare:
    return Compare(place.key, b"", tree.CREATE, tree.EQUAL, place.create_revision)


def _withdrawal(name: bytes, mine: KeyValue) -> Txn:
    """Returns a Txn that deletes a contender's key. Calls with the same lease share one key, so the key stays
    if another call may hold the lock. That is so if a later call has rewritten the key, or if an earlier call
    created it and it is first in the queue."""
    leave: tree.Tree = Delete(mine.key)
    if mine.version > 1:
        is_first = Compare(*_range_of(name), tree.CREATE, tree.GREATER, mine.create_revision - 1)
        leave = Txn([is_first], [], [leave])
    return Txn([Compare(mine.key, b"", tree.MOD, tree.EQUAL, mine.mod_revision)], [leave], [])


def _written(event: Event | None) -> tuple[int, KeyValue | None]:
    if event is None or event.item is None:
        return 0, None
    return event.revision, row_of_item(event.key, event.item)


class _Step:
    """The context of a call that may wait for long. Each of its steps gets a new deadline."""

    identity = None
    epoch = None
    timeout_s = None
    wants_redirect = has_left = False

    def __init__(self, backend: Backend, context: Context) -> None:
        self._backend = backend
        self.caller, self.credentials = context.caller, context.credentials
        self.shard, self.started_s = context.shard, context.started_s

    @property
    def deadline(self) -> float:
        return self._backend.runtime.now() + self._backend.config.timeouts.request_s


class _Changes:
    """Waits for one change at a time, each through a short-lived watch. Implements `watches.Sink`."""

    is_backed_up = False

    def __init__(self, watches: Watches, context: Context, until: Promise[None]) -> None:
        self._watches = watches
        self._context = context
        self._until = until
        self._next: Promise[Event | None] = Promise()
        until.on_done(lambda _: self._next.resolve(None))

    async def next(self, wanted: Wanted) -> Event | None:
        """Returns the first change, or None if the history is compacted or `until` is done."""
        if self._until.is_done:
            return None
        self._next = Promise()
        over: Promise[None] = Promise()
        self._next.on_done(lambda _: over.resolve(None))
        try:
            await self._watches.open(self._context, self, over).create(wanted)
            return await self._next
        finally:
            over.resolve(None)

    def part(self, watch: Watch, events: list[Event]) -> None:
        self._next.resolve(events[0])

    def events(self, watch: Watch, events: list[Event], revision: int) -> None:
        if events:
            self._next.resolve(events[0])

    def compacted(self, watch_id: int, floor: int) -> None:
        self._next.resolve(None)

    def canceled(self, watch_id: int, revision: int, reason: KvError | None) -> None:
        self._next.settle(None, reason)

    def created(self, watch_id: int, revision: int) -> None: ...

    def progress(self, watch_id: int, revision: int) -> None: ...

    def on_drain(self, callback: Callable[[], None]) -> None: ...
