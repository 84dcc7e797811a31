"""The methods of both clients that wait for one result (see `__init__.py` for the rule they follow)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from kvstore.client import api_calls, arguments, codec, op
from kvstore.client.base.client import BaseClient, HoldingBlock, Scan, Watch
from kvstore.client.item import Item

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.op import Operation
    from kvstore.client.results import DeleteResult, IncrResult, Leader, LeaseInfo, PutResult
    from kvstore.client.transactions import Committed, Compare


class Commands(BaseClient[Scan, Watch, HoldingBlock]):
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
        timeout: Duration | None = None,
    ) -> IncrResult:
        """Add `by` to the decimal integer that a key holds. A missing key counts as 0.

        Raises:
            NotANumber: the value is not an integer.
            OutOfRange: the sum would be outside of [min, max] or of 64 bits. The key is unchanged.
        """
        return self._call(op.incr(key, by, min=min, max=max), timeout)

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
        """Delete all keys with the prefix ("" for every key) and return how many there were."""
        return self._driver.call(api_calls.delete_range(prefix), timeout)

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
        """Revoke a lease and delete its keys. Returns False if the lease did not exist."""
        from kvstore.client.coordination import revoke

        return self._driver.call(revoke(id), timeout)

    def leader(self, name: str | bytes, *, timeout: Duration | None = None) -> Leader | None:
        """Return the current leader of an election, or None if it has no leader."""
        from kvstore.client.coordination import ClaimQueue

        return self._driver.call(ClaimQueue.election(name).leader(), timeout)
