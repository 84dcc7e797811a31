"""The asyncio client. It belongs to the event loop it is first used on."""

# ruff: noqa: ASYNC109 - the deadline of a call covers its retries and travels to the server.

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import chain
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from kvstore.client import api_calls, arguments, codec, op, transactions
from kvstore.client import coordination as claim_plans
from kvstore.client.aio import coordination, txn
from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.aio.coordination import Held, Lease
from kvstore.client.aio.driver import Driver, event
from kvstore.client.aio.txn import Transaction
from kvstore.client.aio.watch import Observed, Watch
from kvstore.client.batch import Batch, send
from kvstore.client.coordination import ClaimOptions, ClaimQueue
from kvstore.client.counting import count
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.client.plan import prepare
from kvstore.client.results import DeleteResult, IncrResult, Leader, LeaseInfo, PutResult
from kvstore.client.transactions import Committed, Compare
from kvstore.client.watching import WatchOptions, optional_seconds, watched

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.trust import Trust

T = TypeVar("T")


class Scan(AsyncIterator[Item]):
    """Items in key order, fetched page by page."""

    def __init__(self, driver: Driver, keys: api_calls.Range, limit: int | None, timeout_s: float) -> None:
        self._driver, self._keys, self._timeout_s = driver, keys, timeout_s
        self._pages = api_calls.Pages(limit)

    @property
    def pos(self) -> str | None:
        """Position of the snapshot, known once the first item or the end has come: a watch with
        `from_=scan.pos` yields what has changed since."""
        return self._pages.pos

    def __aiter__(self) -> Scan:
        return self

    async def __anext__(self) -> Item:
        while not self._pages.ready:
            wanted = self._pages.next_count
            if wanted == 0:
                raise StopAsyncIteration
            call = api_calls.scan_page(self._keys, self._pages.cursor, wanted)
            self._pages.take(await self._driver.call_within(call, self._timeout_s))
        return self._pages.ready.popleft()


class AsyncClient:
    """An asyncio client of a cluster. Each call ends by `timeout` seconds: with its result, with a
    `NotApplied` error, or, for a write whose fate is not known, with `OutcomeUnknown`.
    Cancelling a call drops its connection, unless others wait for it too; a cancelled write may have
    happened. Single calls that are made while others are under way to the same node go in one request.

    Args:
        endpoints: "host:port" of some nodes; the others are learnt from them.
        timeout: deadline of a call in seconds, where the call doesn't name its own.
        direct: ask shard leaders directly. False is for programs of a call or two: it saves fetching
            the routes, and whichever node is asked passes the request on.
        patient: go on until the deadline while every endpoint refuses connections.
        tls: for `https://` endpoints, the file of the authority whose certificates the nodes show, or an
            `ssl.SSLContext`, as a certificate of the client's own needs. None: the system's authorities.
        token: says who asks, where the cluster wants to know; `kvctl user add` makes one.
    """

    def __init__(
        self,
        *endpoints: str,
        timeout: Duration = 5.0,
        direct: bool = True,
        patient: bool = True,
        tls: Trust | None = None,
        token: str | None = None,
    ) -> None:
        self._driver = Driver(
            endpoints, timeout, is_routing=direct, is_patient=patient, trust=tls, token=token
        )
        self._call = Coalescer(self._driver).call

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Calls that still wait fail."""
        await self._driver.close()

    @property
    def is_closed(self) -> bool:
        return self._driver.connections.is_closed

    # Single keys.

    async def put(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: Duration | None = None,
        lease: str | None = None,
        if_revision: int | None = None,
        if_absent: bool = False,
        prev: bool = False,
        content_type: str | None = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Write a value.

        Args:
            ttl: how long until the key expires: 30, "30s" or a timedelta, as all durations.
            if_revision: write only if this is the key's revision (0: it must not exist).
            if_absent: write only if the key doesn't exist.
            prev: give back what the key held before.

        Raises:
            Conflict: the condition does not hold; `fields["current_revision"]` says what is there.
            OutcomeUnknown: the deadline came first; the value may have been written.
        """
        operation = op.put(
            key,
            value,
            ttl=ttl,
            lease=lease,
            if_revision=if_revision,
            if_absent=if_absent,
            prev=prev,
            content_type=content_type,
        )
        return await self._call(operation, timeout)

    async def get(
        self,
        key: str | bytes,
        *,
        revision: int | None = None,
        consistency: str = "linearizable",
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Item | None:
        """Read a key; None if it doesn't exist.

        Args:
            revision: read the value as of this shard revision. Raises Compacted where it is gone.
            consistency: "linearizable", "lease" (leader's lease) or "stale" (any replica).
            max_staleness: seconds a stale answer may lag behind.
        """
        call = api_calls.get(key, revision=revision, consistency=consistency, max_staleness=max_staleness)
        return await self._call(call, timeout)

    async def delete(
        self,
        key: str | bytes,
        *,
        if_revision: int | None = None,
        prev: bool = False,
        timeout: Duration | None = None,
    ) -> DeleteResult:
        """Delete a key; `deleted` is 0 if it didn't exist. Raises like `put`."""
        return await self._call(op.delete(key, if_revision=if_revision, prev=prev), timeout)

    async def incr(
        self,
        key: str | bytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        timeout: Duration | None = None,
    ) -> IncrResult:
        """Add to a decimal number; an absent key counts as 0.

        Raises:
            NotANumber: the key holds something else.
            OutOfRange: the sum would leave [min, max] or 64 bits; nothing is changed.
        """
        return await self._call(op.incr(key, by, min=min, max=max), timeout)

    # Many keys.

    def scan(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        with_ttl: bool = False,
        consistency: str = "linearizable",
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Scan:
        """Yield items in key order, from one snapshot per shard. `timeout` is for each page.

        Args:
            prefix: only keys that begin with it; or `start` <= key < `end`.
            limit: stop after so many items.
            keys_only: leave the values empty.
            with_ttl: tell as `ttl_s` for how long each key has yet to live.
        """
        keys = api_calls.key_range(
            prefix,
            start,
            end,
            reverse=reverse,
            keys_only=keys_only,
            with_ttl=with_ttl,
            consistency=consistency,
            max_staleness=max_staleness,
        )
        return Scan(self._driver, keys, limit, self._driver.limit(timeout))

    async def count(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        consistency: str = "linearizable",
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys that `scan` would yield. Without a `timeout` it takes as long as the nodes go on
        counting."""
        keys = api_calls.key_range(prefix, start, end, consistency=consistency)
        driver = self._driver
        limit_s = None if timeout is None else driver.limit(timeout)
        return await driver.drive(count(driver.core, keys, driver.timeout_s, limit_s, event()))

    async def delete_range(self, prefix: str | bytes, *, timeout: Duration | None = None) -> int:
        """Delete all keys with the prefix ("" for every key) and return how many there were."""
        return await self._driver.call(api_calls.delete_range(prefix), timeout)

    @asynccontextmanager
    async def batch(self, *, check: bool = True, timeout: Duration | None = None) -> AsyncIterator[Batch]:
        """Send many independent operations at once, when the block ends.

        Each method of the batch returns a `Pending`, whose `result()` can be asked for afterwards.

        Args:
            check: raise the gravest error of an operation at the end of the block, so that none goes
                unnoticed. False leaves them to each operation's `result()`.
        """
        limit_s = self._driver.limit(timeout)
        batch = Batch()
        yield batch
        await self._send(batch, limit_s)
        if check:
            batch.settle()

    async def _send(self, batch: Batch, timeout_s: float) -> None:
        if not batch.operations:
            return
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        await self._driver.drive(prepare(self._driver.core, timeout_s, event()))
        plans = send(self._driver.core, batch.operations, deadline, event())
        begun = await asyncio.gather(*map(self._driver.share, plans))
        await asyncio.gather(*chain.from_iterable(begun))

    # The cluster.

    async def fetch(
        self,
        method: str,
        target: str,
        body: Any = None,
        *,
        once: bool = False,
        timeout: Duration | None = None,
    ) -> Any:
        """Ask for a document of the API (`/v1/cluster`, `/v1/shards`, …) and return it decoded.

        `once`: the request changes something, and its route takes identities."""
        return await self._driver.call(api_calls.fetch(method, target, body, once=once), timeout)

    async def explain(self, key: str | bytes, *, timeout: Duration | None = None) -> Any:
        """Where a key lives: token, shard, leader, replicas."""
        return await self._driver.call(api_calls.explain(key), timeout)

    # Changes.

    def watch(
        self,
        *,
        key: str | bytes | None = None,
        keys: Iterable[str | bytes] | None = None,
        prefix: str | bytes | None = None,
        from_: str | None = None,
        snapshot: bool = False,
        prev: bool = False,
        progress: bool = False,
        resync: bool = True,
        timeout: Duration | None = None,
        outage: Duration | None = None,
    ) -> Watch:
        """Follow the changes of a key, of up to 1,000 keys, or of all keys with a prefix ("" for every key).

        Args:
            from_: go on after this position: a change's or a scan's `pos`. Without it: from now.
            snapshot: begin with a Resynced that has everything that is there.
            prev: give back what each key held before.
            progress: yield Progress too, about every 10 s without changes.
            resync: where history is gone, yield a Resynced with everything that is there. False: raise
                Compacted.
            timeout: end the iteration after so many seconds without a change.
            outage: raise Unavailable after so many seconds without contact. None: go on for ever, once
                the watch has begun.
        """
        what = watched(key, prefix, prev=prev, from_=from_, snapshot=snapshot, keys=keys)
        options = WatchOptions(
            self._driver.timeout_s,
            from_,
            snapshot,
            resync,
            optional_seconds(outage, "outage"),
        )
        return Watch(self._driver, what, options, timeout=timeout, has_progress=progress)

    async def wait_for(
        self, key: str | bytes, *, revision: int = 0, wait: Duration = 30.0, timeout: Duration | None = None
    ) -> Item | None:
        """Read the key as soon as its revision is not `revision` (0: as soon as it exists). None if it is
        gone. Raises ReadTimeout if nothing has changed within `wait` seconds."""
        wait_s = arguments.seconds(wait, "wait", may_be_zero=True)
        limit_s = wait_s + self._driver.limit(timeout)
        return await self._driver.call_within(api_calls.wait_for(key, revision, wait_s), limit_s)

    # Transactions.

    async def commit(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation[Any]] = (),
        otherwise: Sequence[Operation[Any]] = (),
        *,
        timeout: Duration | None = None,
    ) -> Committed:
        """Do `then` if all compares hold, else `otherwise`; all of it at one moment, over all shards.

            await kv.commit([when("a").absent()], then=[op.put("a", "1")], otherwise=[op.get("a")])

        Raises:
            TxnConflict: others held the keys until the deadline; nothing was done.
            NotANumber, OutOfRange, …: an operation could not be done, and therefore none was.
        """
        return await self._call(transactions.commit(compares, then, otherwise), timeout)

    def txn(self, *, timeout: Duration | None = None) -> Transaction:
        """An optimistic transaction, committed when its block ends without an exception.

            async with kv.txn() as t:
                item = await t.get("stock")
                t.put("stock", str(int(item.value) - 1))

        The end of the block raises Conflict, and nothing is written, if something that was read has
        changed meanwhile; see `transact`. `timeout` is for the whole block.
        """
        return Transaction(self._driver, asyncio.get_running_loop().time() + self._driver.limit(timeout))

    async def transact(
        self, body: Callable[[Transaction], Awaitable[T]], *, timeout: Duration | None = None
    ) -> T:
        """Run `body` in a transaction and return its result. It is run again after each conflict, with
        growing pauses; it should do nothing but read and write through the transaction it is given.

        Raises:
            Conflict: the deadline has come, and every run has met a conflict.
        """
        return await txn.transact(self._driver, body, self._driver.limit(timeout))

    async def get_all(self, *keys: str | bytes, timeout: Duration | None = None) -> list[Item | None]:
        """Read several keys at one moment, over shards."""
        if not keys:
            return []
        return await self._call(transactions.read_all([codec.key_bytes(key) for key in keys]), timeout)

    # Leases.

    async def grant(self, ttl: Duration, id: str | None = None, *, timeout: Duration | None = None) -> Lease:
        """Make a lease that lasts for `ttl` unless it is renewed."""
        return await coordination.grant(self._driver, ttl, id, timeout)

    async def lease_info(self, id: str, *, timeout: Duration | None = None) -> LeaseInfo:
        """What the store knows about a lease. Raises LeaseNotFound."""
        return await self._driver.call(claim_plans.lease_info(id), timeout)

    async def leases(self, *, timeout: Duration | None = None) -> list[LeaseInfo]:
        """All leases, without their keys."""
        found, cursor = list[LeaseInfo](), None
        while True:
            page = await self._driver.call(claim_plans.list_leases(cursor), timeout)
            found += page.leases
            cursor = page.next
            if cursor is None:
                return found

    async def keep_alive(self, id: str, *, timeout: Duration | None = None) -> float:
        """Renew a lease, and return for how many seconds it now lasts. Raises LeaseNotFound."""
        return await self._driver.call(claim_plans.keep_lease(id), timeout)

    async def revoke(self, id: str, *, timeout: Duration | None = None) -> bool:
        """End a lease and delete its keys. False if there was none."""
        return await self._driver.call(claim_plans.revoke(id), timeout)

    # Locks and elections.

    @asynccontextmanager
    async def lock(
        self,
        name: str | bytes,
        *,
        ttl: Duration = claim_plans.TTL_S_DEFAULT,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Held]:
        """Hold a lock while the block runs. Waiters get it in the order of their coming.

            async with kv.lock("jobs", ttl=10) as held:
                store(result, fence=held.fence)          # refuse fences lower than one seen
                if held.lost.is_set(): ...

        Args:
            ttl: time after which others get it if this program dies. It is renewed every third of it.
            wait: seconds to queue; by default `timeout`. 0: take it now or not at all.

        Raises:
            Locked: it was not granted within `wait`.
            LockLost: at the end of the block, if it was not held all the time.
        """
        limit_s = self._driver.limit(timeout)
        options = ClaimOptions.of(ttl, wait, limit_s, default_wait_s=limit_s)
        async with await coordination.acquire(self._driver, ClaimQueue.lock(name), options, name) as held:
            yield held

    @asynccontextmanager
    async def elect(
        self,
        name: str | bytes,
        value: str | bytes,
        *,
        ttl: Duration = claim_plans.TTL_S_DEFAULT,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Held]:
        """Stand for election, and lead while the block runs. Others see `value` (`leader`, `observe`).

        Args: as for `lock`, but that it waits for ever unless `wait` is given.
        """
        options = ClaimOptions.of(ttl, wait, self._driver.limit(timeout), default_wait_s=math.inf)
        async with await coordination.acquire(
            self._driver, ClaimQueue.election(name, value), options, name
        ) as held:
            yield held

    async def leader(self, name: str | bytes, *, timeout: Duration | None = None) -> Leader | None:
        """Who is elected; None if nobody is."""
        return await self._driver.call(ClaimQueue.election(name).leader(), timeout)

    def observe(self, name: str | bytes, *, timeout: Duration | None = None) -> Observed:
        """Yield who is elected, now and after every change; None while nobody is."""
        return Observed(self.watch(key=ClaimQueue.election(name).key, snapshot=True, timeout=timeout))
