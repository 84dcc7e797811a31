"""The asyncio client. Most of its methods are in `base/client.py`."""

# ruff: noqa: ASYNC109 - the timeout of a call covers its retries and is sent to the server.

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from inspect import markcoroutinefunction
from typing import TYPE_CHECKING

from kvstore.client import guard
from kvstore.client.aio import coordination, txn
from kvstore.client.aio.awaited import awaited
from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.aio.coordination import Granting, Held
from kvstore.client.aio.driver import Driver, event
from kvstore.client.aio.lock import Lock
from kvstore.client.aio.txn import Transaction
from kvstore.client.aio.watch import Observed, Watch
from kvstore.client.base.client import TTL_S_DEFAULT, BaseClient, BaseScan, Commands
from kvstore.client.base.lock import holder_name
from kvstore.client.batch import Batch, send
from kvstore.client.coordination import ClaimQueue
from kvstore.client.item import Item
from kvstore.client.telemetry import with_spans
from kvstore.client.transport.plan import prepare

if TYPE_CHECKING:
    from kvstore.client.aio.queue import Queue
    from kvstore.client.arguments import Duration
    from kvstore.client.typed import AsyncTyped


@with_spans(object, _fetch="scan")
class Scan(BaseScan, AsyncIterator[Item]):
    """Items in key order, fetched page by page."""

    _driver: Driver

    async def __anext__(self) -> Item:
        while not self._pages.ready:
            if not self._pages.next_count:
                raise StopAsyncIteration
            await self._fetch()
        return self._pop_item()

    async def _fetch(self) -> None:
        with self._reader:
            self._pages.take(await self._driver.call_within(self._next_page(), self._timeout_s))


@with_spans(Commands, transact="transact", _send="batch")
class AsyncClient(BaseClient[Scan, Watch, Lock]):
    """An asyncio client of a cluster. It belongs to the event loop of its first call.

    Every call ends within its `timeout`: with a result, with a `NotApplied` error, or with `OutcomeUnknown`
    if a write may have happened. Concurrent calls to the same node share requests. Cancelling a call closes
    its connection unless other calls use it too; a cancelled write may have happened.
    """

    _driver: Driver
    _driver_type = Driver
    _scan_type = Scan
    _watch_type = Watch
    _lock_type = Lock

    put = awaited(Commands.put)
    get = awaited(Commands.get)
    delete = awaited(Commands.delete)
    incr = awaited(Commands.incr)
    touch = awaited(Commands.touch)
    count = awaited(Commands.count)
    delete_range = awaited(Commands.delete_range)
    delete_all = awaited(Commands.delete_all)
    fetch = awaited(Commands.fetch)
    explain = awaited(Commands.explain)
    wait_for = awaited(Commands.wait_for)
    commit = awaited(Commands.commit)
    get_all = awaited(Commands.get_all)
    lease_info = awaited(Commands.lease_info)
    leases = awaited(Commands.leases)
    keep_alive = awaited(Commands.keep_alive)
    revoke = awaited(Commands.revoke)
    leader = awaited(Commands.leader)
    queues = awaited(Commands.queues)
    schedules = awaited(Commands.schedules)

    def _set_up_coalescing(self, is_direct: bool) -> None:
        if is_direct:
            from kvstore.client import eager  # noqa: F401 - so that no call holds up the event loop with an import
        self._call = Coalescer(self._driver).call  # type: ignore[method-assign, assignment]

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Release what the client holds, and close all connections. Calls that still wait raise Unavailable,
        or OutcomeUnknown if a write may have happened."""
        await self._driver.close()

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._driver.connections.is_closed

    @asynccontextmanager
    async def batch(self, *, check: bool = True, timeout: Duration | None = None) -> AsyncIterator[Batch]:
        """Collect independent operations in a block, and send them together when it ends.

        Each method of the batch returns a `Pending`, whose `result()` is available after the block.

        Args:
            check: if operations failed, raise one of their errors at the end of the block, `OutcomeUnknown`
                first. With False, only each operation's `result()` raises.
        """
        limit_s = self._root._driver.limit(timeout)
        batch = Batch(self._kvstore_namespace)
        try:
            yield batch
        finally:
            batch._has_ended = True
        await self._root._send(batch, limit_s)
        if check:
            batch.settle()

    async def _send(self, batch: Batch, timeout_s: float) -> None:
        if not batch.operations:
            return
        self._check_batch(batch)
        deadline = asyncio.get_running_loop().time() + timeout_s
        await self._driver.drive(prepare(self._driver.core, timeout_s, event()))
        plans = send(self._driver.core, batch.operations, deadline, event())
        spawned: list[asyncio.Task[None]] = []
        try:
            await asyncio.gather(*(self._driver.share(plan, on_spawn=spawned.append) for plan in plans))
            await asyncio.gather(*spawned)
        except asyncio.CancelledError:
            # A retry that went on after the cancellation could overwrite a later write of the caller.
            for retry in spawned:
                retry.cancel()
            raise

    def txn(self, *, timeout: Duration | None = None) -> Transaction:
        """Start an optimistic transaction, which commits when its block ends without an exception.

            async with kv.txn() as t:
                item = await t.get("stock")
                t.put("stock", str(int(item.value) - 1))

        If a key that was read has changed, the end of the block raises Conflict and nothing is written;
        `transact` retries instead. `timeout` covers the entire block.
        """
        guard.check(self._driver, "kv.txn")
        return Transaction(self._driver, asyncio.get_running_loop().time() + self._driver.limit(timeout))

    async def transact[T](
        self, body: Callable[[Transaction], Awaitable[T]], *, timeout: Duration | None = None
    ) -> T:
        """Run `body` in a transaction and return its result. After a conflict, `body` is run again when
        its turn has come, so it should have no effects except through the transaction. Inside it, this
        client's own writes and default reads raise RuntimeError.

        Raises:
            Conflict: every run ended in a conflict, and there is no time for another.
            NotApplied, OutcomeUnknown: as for any write.
        """
        return await txn.transact(self._driver, body, self._driver.limit(timeout))

    @markcoroutinefunction
    def grant(self, ttl: Duration, id: str | None = None, *, timeout: Duration | None = None) -> Granting:
        """Create a lease that expires after `ttl` seconds unless it is renewed. Await the result, or use it
        in `async with`."""
        return Granting(coordination.grant(self._driver, ttl, id, timeout))

    def typed[T](self, kind: type[T]) -> AsyncTyped[T]:
        """Read and write keys as objects of this type, stored as JSON: a dataclass, a msgspec struct, a
        pydantic model, or a type like `list[int]`."""
        from kvstore.client.typed import AsyncTyped

        return AsyncTyped(self, kind)

    async def lead[T](
        self,
        name: str | bytes,
        job: Callable[[Held], Awaitable[T]],
        *,
        value: str | bytes | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        timeout: Duration | None = None,
    ) -> T:
        """Await `job(held)` whenever this process leads the election `name`. If the leadership is lost, the
        job is cancelled. The rest is as in `Client.lead`."""
        value = holder_name() if value is None else value
        return await self.elect(name, value, ttl=ttl, timeout=timeout)._lead(job)

    def queue(
        self,
        name: str,
        *,
        ttl: Duration = 30.0,
        retry_after: Duration = 1.0,
        backoff: float = 1.0,
        max_retry_after: Duration = "12h",
        max_deliveries: int | None = None,
        ordered: bool = False,
    ) -> Queue:
        """Return the work queue of this name, which is first in, first out. Nothing is sent yet.

        Args:
            ttl: an item comes back this long after its last renewal, for example if this program dies. The
                client renews it every third of that time.
            retry_after: an item whose block has raised an exception comes back after this time.
            backoff: each further delivery multiplies that time by this factor, up to `max_retry_after`.
            max_deliveries: an item that this object takes becomes a dead letter after this many failed
                deliveries, including those whose worker died. By default it comes back for ever.
            ordered: an item that has come back always goes ahead of new ones. They pass it only during
                `retry_after`, so with 0 a failing job holds up a worker until `max_deliveries`.
        """
        from kvstore.client.aio.queue import Queue

        return Queue(
            self._root._driver,
            self._kvstore_prefix,
            name,
            ttl,
            retry_after,
            backoff,
            max_retry_after,
            max_deliveries,
            ordered,
        )

    def observe(self, name: str | bytes, *, timeout: Duration | None = None) -> Observed:
        """Yield the leader of an election, now and after every change; None while it has no leader."""
        return Observed(self.watch(key=ClaimQueue.election(name).key, snapshot=True, timeout=timeout))
