"""The methods of `Client` and `AsyncClient`.

Modules that a plain put or get does not need are imported where they are used. This saves a third of the
start time of a one-shot program. Other programs load them in advance: see `client/eager.py`.
"""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import math
import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Self

from kvstore.client import api_calls, arguments, guard, op
from kvstore.client.base.driver import BaseDriver, OneReader
from kvstore.client.item import Item
from kvstore.client.transport import codec

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.base.lock import BaseLock
    from kvstore.client.base.watch import BaseWatch
    from kvstore.client.batch import Batch
    from kvstore.client.compares import Compare
    from kvstore.client.namespace import Namespace
    from kvstore.client.op import Operation
    from kvstore.client.queues import QueueInfo
    from kvstore.client.results import DeleteResult, IncrResult, Leader, LeaseInfo, PutResult, TouchResult
    from kvstore.client.schedules import Schedule
    from kvstore.client.transactions import Committed
    from kvstore.client.transport.plan import ApiCall
    from kvstore.client.transport.trust import Trust


TTL_S_DEFAULT = 10.0
"""The default TTL of a lock or an election."""


class BaseScan:
    _namespace: Namespace | None = None

    def __init__(
        self, driver: BaseDriver, keys: api_calls.Range, limit: int | None, timeout_s: float
    ) -> None:
        self._driver, self._keys, self._timeout_s = driver, keys, timeout_s
        self._pages = api_calls.Pages(limit)
        self._reader = OneReader()

    @property
    def pos(self) -> str | None:
        """The position of the scan's snapshot, or None before the first page has arrived. A watch with
        `from_=scan.pos` yields all changes since the snapshot. After a scan within one hash tag, watch only
        keys with that tag."""
        return self._pages.pos

    def __bool__(self) -> bool:
        arguments.no_truth("a scan", "use list(scan), or count()")

    def _pop_item(self) -> Item:
        item = self._pages.ready[0]
        shown = item if self._namespace is None else self._namespace.shown(item)
        del self._pages.ready[0]  # last, so that an interruption loses no item
        return shown

    def _next_page(self) -> ApiCall[api_calls.Page]:
        return api_calls.scan_page(self._keys, self._pages.cursor, self._pages.next_count)


@guard.guarded("kv", "_root._driver")
class BaseClient[Scan: BaseScan, Watch: BaseWatch[Any], Lock: BaseLock[Any]]:
    _driver_type: type[BaseDriver]
    _scan_type: type[Scan]
    _kvstore_namespace: Namespace | None = None
    """The namespace, if this is a view. Its name is long so as not to clash with `_namespace` or `_prefix` in
    a user's subclass."""

    def __init__(
        self,
        *endpoints: str,
        timeout: Duration = 5.0,
        direct: bool = True,
        patient: bool = True,
        tls: Trust | None = None,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        stale: bool = False,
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
            token_file: a file with the token, in place of `token`. It is read again when it has changed.
            stale: let a standby answer all reads and watches, with data that may be old.
        """
        self._driver = self._driver_type(
            endpoints,
            timeout,
            is_routing=direct,
            is_patient=patient,
            trust=tls,
            token=token,
            token_file=token_file,
            follows_endpoints=True,
            accepts_stale=stale,
        )
        self._set_up_coalescing(direct)

    @classmethod
    def from_env(cls, **options: Any) -> Self:
        """Create a client from the variables that kvctl reads: KVCTL_ENDPOINTS, which must be set, and
        KVCTL_TOKEN or KVCTL_TOKEN_FILE, KVCTL_TIMEOUT, KVCTL_CA, KVCTL_CERT and KVCTL_KEY.

        Args:
            options: arguments of the constructor, like `timeout=2`. They override the variables.
        """
        from kvstore.client.environment import client_arguments

        endpoints, options = client_arguments(os.environ, options)
        return cls(endpoints, **options)

    def namespace(self, prefix: str | bytes) -> Self:
        """Return a view of this client that puts `prefix` before every key and before the names of locks and
        the like, and takes it off the keys that it returns. It shares the client's connections, so closing
        either closes both."""
        from kvstore.client.namespace import view_of

        return view_of(self, prefix)

    @property
    def _root(self) -> Self:
        """The client that has the driver: this one, unless it is a namespace."""
        return self

    @property
    def _kvstore_prefix(self) -> bytes:
        return b"" if self._kvstore_namespace is None else self._kvstore_namespace.prefix

    def _set_up_coalescing(self, is_direct: bool) -> None:
        """Replace `_call` with a version that combines concurrent calls into shared requests."""
        raise NotImplementedError

    def _call[T](self, call: Operation[T] | ApiCall[T], timeout: Duration | None, /) -> T:
        return self._driver.call(call.as_call(), timeout)

    def _check_batch(self, batch: Batch) -> None:
        if any(each.is_write for each in batch.operations):
            guard.check(self._driver, "kv.batch")
        elif any("revision" not in each.fields for each in batch.operations):
            guard.check(self._driver, "kv.batch", is_write=False)

    def scan(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        after: str | bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        with_ttl: bool = False,
        consistency: str = "linearizable",
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Scan:
        """Return an iterator of items in key order, read from one state that splits no transaction.

        Args:
            prefix: only keys that begin with this prefix.
            start: only keys from this one on. It is a whole key, also beside a `prefix`.
            end: only keys below this one.
            after: go on behind this key, the last one of the previous page, in the scan's direction.
            limit: stop after this many items.
            keys_only: leave the values empty.
            with_ttl: set `ttl_s` of each item to the seconds until the key expires.
            timeout: applies to each page, not to the entire scan.
        """
        keys = api_calls.key_range(
            prefix,
            start,
            end,
            after=after,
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
        The watch begins at this call, however late it is read.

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
        watch = self._watch_type(self._driver, what, options, timeout=timeout, has_progress=progress)
        watch._start()
        return watch

    @property
    def _watch_type(self) -> type[Watch]:
        raise NotImplementedError

    def lock(
        self,
        name: str | bytes,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait: Duration | None = None,
        value: str | bytes | None = None,
        timeout: Duration | None = None,
    ) -> Lock:
        """Return a lock, which a `with` block or `acquire` then takes. Waiters get it in order of arrival.

            with kv.lock("jobs", ttl=10) as held:        # `async with` for an AsyncClient
                store(result, fence=held.fence)          # must reject a fence lower than one it has seen
                if held.lost.is_set(): ...

        Args:
            ttl: the lock is freed this many seconds after its last renewal, for example if this program
                dies. The client renews it every third of that time, and at least every 10 s.
            wait: how many seconds to wait for the lock; by default `timeout`. 0 does not wait.
            value: the holder's name, which kvctl and the console show. By default "HOST:PID".

        Raises:
            Locked: the lock was not acquired within `wait`.
            LockLost: at the end of the block, if the lock was not held throughout.
        """
        # Call our own method, because a user's subclass may define `semaphore` differently.
        return BaseClient.semaphore(self, name, 1, ttl=ttl, wait=wait, value=value, timeout=timeout)

    def semaphore(
        self,
        name: str | bytes,
        n: int,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait: Duration | None = None,
        value: str | bytes | None = None,
        timeout: Duration | None = None,
    ) -> Lock:
        """Return a lock with `n` permits, which that many callers may hold at once. The other arguments and
        the errors are those of `lock`. Locks and semaphores share one set of names, because a lock is a
        semaphore with one permit.

        Raises:
            InvalidArgument: on acquiring, if the present holders of this name gave another `n`.
        """
        from kvstore.client.coordination import ClaimOptions, ClaimQueue

        limit_s = self._driver.limit(timeout)
        options = ClaimOptions.of(ttl, wait, limit_s, default_wait_s=limit_s)
        return self._lock_type(self._driver, ClaimQueue.lock(name, value, n), options, name)

    def elect(
        self,
        name: str | bytes,
        value: str | bytes,
        *,
        ttl: Duration = TTL_S_DEFAULT,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Lock:
        """Campaign in an election, and be its leader while a block runs. Other clients see `value` through
        `leader` and `observe`.

        Arguments and errors are those of `lock`, except that the call waits forever unless `wait` is given.
        """
        from kvstore.client.coordination import ClaimOptions, ClaimQueue

        options = ClaimOptions.of(ttl, wait, self._driver.limit(timeout), default_wait_s=math.inf)
        return self._lock_type(self._driver, ClaimQueue.election(name, value), options, name)

    @property
    def _lock_type(self) -> type[Lock]:
        raise NotImplementedError


@guard.guarded("kv", "_root._driver")
class Commands[Scan: BaseScan, Watch: BaseWatch[Any], Lock: BaseLock[Any]](BaseClient[Scan, Watch, Lock]):
    """The methods that wait for one result. Each must end by returning the result of a single driver call,
    which `AsyncClient` then awaits (see `base/__init__.py`)."""

    def put(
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
        """Write a value. Text is encoded as UTF-8.

        Args:
            ttl: the time until the key expires: seconds, text like "30s", or a timedelta.
            lease: the id of a lease. The key is deleted when the lease expires or is revoked.
            if_revision: write only if the key has this revision (0: only if it does not exist).
            if_absent: write only if the key does not exist.
            prev: return the key's previous item as `prev` of the result.

        Raises:
            Conflict: the condition does not hold; `fields["current_revision"]` has the key's revision.
            OutcomeUnknown: the call timed out, and the value may have been written.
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
        return self._call(operation, timeout)

    def get(
        self,
        key: str | bytes,
        *,
        revision: int | None = None,
        consistency: str = "linearizable",
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Item | None:
        """Read a key. Returns None if it does not exist.

        Args:
            revision: read the value as of this shard revision. Raises Compacted if that history is gone.
            consistency: "linearizable", "lease" (the leader answers under its lease) or "stale" (any replica
                answers).
            max_staleness: for a stale read, how many seconds the answer may lag behind.
        """
        call = api_calls.get(key, revision=revision, consistency=consistency, max_staleness=max_staleness)
        return self._call(call, timeout)

    def delete(
        self,
        key: str | bytes,
        *,
        if_revision: int | None = None,
        prev: bool = False,
        timeout: Duration | None = None,
    ) -> DeleteResult:
        """Delete a key. The result's `deleted` is 0 if it did not exist. Arguments and errors are those of
        `put`."""
        return self._call(op.delete(key, if_revision=if_revision, prev=prev), timeout)

    def incr(
        self,
        key: str | bytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> IncrResult:
        """Add `by` to the decimal integer that a key holds. A missing key counts as 0.

        Args:
            ttl: the time to live of the key, if this call creates it. An existing key keeps its own.

        Raises:
            NotANumber: the value is not an integer.
            OutOfRange: the sum would be outside of [min, max] or of 64 bits. The key is unchanged.
        """
        return self._call(op.incr(key, by, min=min, max=max, ttl=ttl), timeout)

    def touch(
        self, key: str | bytes, ttl: Duration | None, *, timeout: Duration | None = None
    ) -> TouchResult:
        """Make a key expire `ttl` from now, or never if that is None, without sending its value. The result
        is false if the key does not exist.

        A touch is a write: the key gets a new revision and version, and watches see a put. The value, the
        content type and the lease stay, so the key still ends with its lease."""
        return self._driver.call(api_calls.touch(key, ttl), timeout)

    def count(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        consistency: str = "linearizable",
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys that `scan` would yield. Without a `timeout`, the call lasts as long as the nodes
        make progress."""
        from kvstore.client.counting import count

        keys = api_calls.key_range(prefix, start, end, consistency=consistency)
        driver = self._driver
        limit_s = None if timeout is None else driver.limit(timeout)
        return driver.drive(count(driver.core, keys, driver.timeout_s, limit_s, driver.event()))

    def delete_range(self, prefix: str | bytes, *, timeout: Duration | None = None) -> int:
        """Delete all keys with the prefix and return how many there were. An empty prefix raises
        InvalidArgument, except in a namespace."""
        return self._driver.call(api_calls.delete_range(prefix), timeout)

    def delete_all(self, *, timeout: Duration | None = None) -> int:
        """Delete every key of the store, or of this namespace, and return how many there were."""
        return self._root._driver.call(api_calls.delete_all(self._kvstore_prefix), timeout)

    def fetch(
        self,
        method: str,
        target: str,
        body: Any = None,
        *,
        once: bool = False,
        timeout: Duration | None = None,
    ) -> Any:
        """Send a request to any route of the HTTP API, like `/v1/cluster`, and return the decoded response.

        Args:
            body: is sent as JSON.
            once: send a session and sequence number, so that retries are applied only once. The route must
                support that. Without it, the request must be safe to repeat.
        """
        return self._driver.call(api_calls.fetch(method, target, body, once=once), timeout)

    def explain(self, key: str | bytes, *, timeout: Duration | None = None) -> Any:
        """Return where a key is stored: its hash token, shard, leader and replicas."""
        return self._driver.call(api_calls.explain(key), timeout)

    def wait_for(
        self, key: str | bytes, *, revision: int = 0, wait: Duration = 30.0, timeout: Duration | None = None
    ) -> Item | None:
        """Read the key as soon as its revision differs from `revision` (0: as soon as it exists). Returns
        None if the key was deleted. Raises ReadTimeout if it does not change within `wait` seconds."""
        wait_s = arguments.seconds(wait, "wait", may_be_zero=True)
        limit_s = wait_s + self._driver.limit(timeout)
        return self._driver.call_within(api_calls.wait_for(key, revision, wait_s), limit_s)

    def commit(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation[Any]] = (),
        otherwise: Sequence[Operation[Any]] = (),
        *,
        timeout: Duration | None = None,
    ) -> Committed:
        """Apply `then` if all compares hold, else `otherwise`. This is atomic, also across shards.

            kv.commit([when("a").absent()], then=[op.put("a", "1")], otherwise=[op.get("a")])

        Raises:
            TxnConflict: other transactions held the keys until the timeout. Nothing was applied.
            NotANumber, OutOfRange, …: one operation failed, so none was applied.
        """
        from kvstore.client.transactions import commit

        return self._call(commit(compares, then, otherwise), timeout)

    def get_all(self, *keys: str | bytes, timeout: Duration | None = None) -> list[Item | None]:
        """Read several keys atomically, also across shards. A key that does not exist gives None."""
        from kvstore.client.transactions import read_all

        if not keys:
            return self._driver.ready([])
        return self._call(read_all([codec.key_bytes(key) for key in keys]), timeout)

    def lease_info(self, id: str, *, timeout: Duration | None = None) -> LeaseInfo:
        """Return a lease's TTL, remaining time and keys. Raises LeaseNotFound."""
        from kvstore.client.coordination import lease_info

        return self._driver.call(lease_info(id), timeout)

    def leases(self, *, timeout: Duration | None = None) -> list[LeaseInfo]:
        """Return all leases, without their keys. `timeout` applies to each page of the listing."""
        from kvstore.client.coordination import all_leases

        driver = self._driver
        return driver.drive(all_leases(driver.core, driver.limit(timeout), driver.event()))

    def keep_alive(self, id: str, *, timeout: Duration | None = None) -> float:
        """Renew a lease and return the seconds until it expires. Raises LeaseNotFound."""
        from kvstore.client.coordination import keep_lease

        return self._driver.call(keep_lease(id), timeout)

    def revoke(self, id: str, *, timeout: Duration | None = None) -> bool:
        """Revoke a lease, and wait until its keys are deleted. Returns False if the lease did not exist."""
        from kvstore.client.coordination import revoke, waiting_for_keys

        return self._driver.call(waiting_for_keys(revoke(id)), timeout)

    def queues(self, prefix: str = "", *, timeout: Duration | None = None) -> list[QueueInfo]:
        """Return the queues that have items, and whose names begin with `prefix`."""
        from kvstore.client.queues import all_queues

        driver, start = self._root._driver, arguments.octets(prefix, "prefix")
        return driver.drive(
            all_queues(driver.core, self._kvstore_prefix, start, driver.limit(timeout), driver.event())
        )

    def schedules(self, prefix: str = "", *, timeout: Duration | None = None) -> list[Schedule]:
        """Return the schedules of the queues whose names begin with `prefix`."""
        from kvstore.client.schedules import all_schedules

        driver, start = self._root._driver, arguments.octets(prefix, "prefix")
        return driver.drive(
            all_schedules(driver.core, self._kvstore_prefix, start, driver.limit(timeout), driver.event())
        )

    def leader(self, name: str | bytes, *, timeout: Duration | None = None) -> Leader | None:
        """Return the current leader of an election, or None if it has no leader."""
        from kvstore.client.coordination import ClaimQueue

        return self._driver.call(ClaimQueue.election(name).leader(), timeout)
