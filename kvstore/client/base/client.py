"""The constructor of both clients, and their methods that return an iterator or a context manager.

Modules that a plain put or get does not need are imported where they are used. This saves a third of the
start time of a one-shot program.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from kvstore.client import api_calls
from kvstore.client.base.driver import BaseDriver

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.base.watch import BaseWatch
    from kvstore.client.coordination import ClaimOptions, ClaimQueue
    from kvstore.client.op import Operation
    from kvstore.client.plan import ApiCall
    from kvstore.client.trust import Trust

T = TypeVar("T")
Scan = TypeVar("Scan", bound="BaseScan")
Watch = TypeVar("Watch", bound="BaseWatch[Any]")
HoldingBlock = TypeVar("HoldingBlock")

TTL_S_DEFAULT = 10.0
"""The default TTL of a lock or an election."""


class BaseScan:
    def __init__(
        self, driver: BaseDriver, keys: api_calls.Range, limit: int | None, timeout_s: float
    ) -> None:
        self._driver, self._keys, self._timeout_s = driver, keys, timeout_s
        self._pages = api_calls.Pages(limit)

    @property
    def pos(self) -> str | None:
        """The position of the scan's snapshot, or None before the first page has arrived. A watch with
        `from_=scan.pos` yields all changes since the snapshot."""
        return self._pages.pos

    def _next_page(self) -> ApiCall[api_calls.Page]:
        return api_calls.scan_page(self._keys, self._pages.cursor, self._pages.next_count)


class BaseClient(Generic[Scan, Watch, HoldingBlock]):
    _driver_type: type[BaseDriver]
    _scan_type: type[Scan]

    def __init__(
        self,
        *endpoints: str,
        timeout: Duration = 5.0,
        direct: bool = True,
        patient: bool = True,
        tls: Trust | None = None,
        token: str | None = None,
    ) -> None:
        """Create a client. It connects at its first call.

        Args:
            endpoints: "host:port" of one or more nodes. The client discovers the other nodes from them.
            timeout: the default timeout of a call, including its retries. Like every duration, it may be
                seconds, text like "30s", or a timedelta.
            direct: send each request to the leader of its shard. False suits programs that make only a call
                or two: the routes are not fetched, and the node that gets a request forwards it.
            patient: keep retrying until the timeout even while every endpoint refuses connections.
            tls: for `https://` endpoints, the CA file that verifies the nodes, or an `ssl.SSLContext`, which
                is needed for a client certificate. None uses the system's CAs.
            token: the credential for a cluster with authentication on. `kvctl user add` creates one.
        """
        self._driver = self._driver_type(
            endpoints, timeout, is_routing=direct, is_patient=patient, trust=tls, token=token
        )
        self._set_up_coalescing(direct)

    def _set_up_coalescing(self, is_direct: bool) -> None:
        """Replace `_call` by a coalescer's, which lets concurrent calls share requests."""
        raise NotImplementedError

    def _call(self, call: Operation[T] | ApiCall[T], timeout: Duration | None, /) -> T:
        return self._driver.call(call.as_call(), timeout)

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
        """Return an iterator of items in key order, read from one snapshot per shard.

        Args:
            prefix: only keys that begin with this prefix. Alternatively, `start` <= key < `end`.
            limit: stop after this many items.
            keys_only: leave the values empty.
            with_ttl: set `ttl_s` of each item to the seconds until the key expires.
            timeout: applies to each page, not to the entire scan.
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
        return self._scan_type(self._driver, keys, limit, self._driver.limit(timeout))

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
            from_: resume after this position, the `pos` of a change or a scan. By default, start now.
            snapshot: first yield a Resynced with all current items.
            prev: include each key's previous item in its changes.
            progress: also yield a Progress about every 10 s while nothing changes.
            resync: if the history that is needed was compacted, yield a Resynced with all current items.
                False raises Compacted instead.
            timeout: end the iteration after this many seconds without a change.
            outage: raise Unavailable after this many seconds without contact to the cluster. By default, a
                watch that has started retries forever.
        """
        from kvstore.client.watching import WatchOptions, optional_seconds, watched

        what = watched(key, prefix, prev=prev, from_=from_, snapshot=snapshot, keys=keys)
        outage_s = optional_seconds(outage, "outage")
        options = WatchOptions(self._driver.timeout_s, from_, snapshot, resync, outage_s)
        return self._watch_type(self._driver, what, options, timeout=timeout, has_progress=progress)

    @property
    def _watch_type(self) -> type[Watch]:
        raise NotImplementedError

    def lock(
        self,
        name: str | bytes,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> HoldingBlock:
        """Hold a lock while a block runs. Waiters get the lock in the order in which they arrived.

            with kv.lock("jobs", ttl=10) as held:        # `async with` for an AsyncClient
                store(result, fence=held.fence)          # must reject a fence lower than one it has seen
                if held.lost.is_set(): ...

        Args:
            ttl: the lock is freed this many seconds after its last renewal, for example if this program
                dies. The client renews it every third of that time.
            wait: how many seconds to wait for the lock; by default `timeout`. 0 does not wait.

        Raises:
            Locked: the lock was not acquired within `wait`.
            LockLost: at the end of the block, if the lock was not held throughout.
        """
        from kvstore.client.coordination import ClaimOptions, ClaimQueue

        limit_s = self._driver.limit(timeout)
        options = ClaimOptions.of(ttl, wait, limit_s, default_wait_s=limit_s)
        return self._hold(ClaimQueue.lock(name), options, name)

    def elect(
        self,
        name: str | bytes,
        value: str | bytes,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> HoldingBlock:
        """Campaign in an election, and be its leader while a block runs. Other clients see `value` through
        `leader` and `observe`.

        Arguments and errors are those of `lock`, except that the call waits forever unless `wait` is given.
        """
        from kvstore.client.coordination import ClaimOptions, ClaimQueue

        options = ClaimOptions.of(ttl, wait, self._driver.limit(timeout), default_wait_s=math.inf)
        return self._hold(ClaimQueue.election(name, value), options, name)

    def _hold(self, queue: ClaimQueue, options: ClaimOptions, name: str | bytes) -> HoldingBlock:
        raise NotImplementedError
