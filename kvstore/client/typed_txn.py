"""Typed values in a transaction: `t.typed(Wallet)`."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvstore.client.steps import Steps, run, run_async
from kvstore.client.typed import JSON, OfType, check_plain

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class _BaseTypedTransaction[T](OfType[T]):
    def __init__(self, transaction: Any, kind: type[T]) -> None:
        super().__init__(kind)
        self._transaction = transaction

    def put(
        self, key: str | bytes, value: T, *, ttl: Duration | None = None, lease: str | None = None
    ) -> None:
        """Write a value when the transaction commits. Raises InvalidValue if it does not fit."""
        self._transaction.put(key, self.encode(value), ttl=ttl, lease=lease, content_type=JSON)

    def _get(self, key: str | bytes) -> Steps[T | None]:
        item = yield self._transaction.get(key)
        return None if item is None else self._value_of(item)

    def _update(self, key: str | bytes, change: Callable[[T], T], default: T | None) -> Steps[T]:
        check_plain(change, "change")
        new, put = self._changed(key, (yield self._transaction.get(key)), change, default)
        self._transaction.put(key, **put)
        return new

    def _scan(self, **options: Any) -> Steps[list[tuple[bytes, T]]]:
        items = yield self._transaction.scan(**options)
        return [(item.key, self._value_of(item)) for item in items]


class TypedTransaction[T](_BaseTypedTransaction[T]):
    """Reads and writes a transaction's keys as objects of one type. `Transaction.typed` returns it."""

    def get(self, key: str | bytes) -> T | None:
        """Read a key. Returns None if it does not exist, and raises InvalidValue if it does not fit."""
        return run(self._get(key))

    def update(self, key: str | bytes, change: Callable[[T], T], *, default: T | None = None) -> T:
        """Replace the value with `change(value)` when the transaction commits, and return that. As with
        `Typed.update`, the key keeps its lease, its time to live, and the fields that the class lacks."""
        return run(self._update(key, change, default))

    def scan(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        after: str | bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[tuple[bytes, T]]:
        """Return the pairs of key and value that `Transaction.scan` finds."""
        scan = self._scan(prefix=prefix, start=start, end=end, after=after, limit=limit, reverse=reverse)
        return run(scan)


class AsyncTypedTransaction[T](_BaseTypedTransaction[T]):
    """`TypedTransaction` for an `AsyncClient`."""

    async def get(self, key: str | bytes) -> T | None:
        """Read a key, as `TypedTransaction.get` does."""
        return await run_async(self._get(key))

    async def update(self, key: str | bytes, change: Callable[[T], T], *, default: T | None = None) -> T:
        """Change a value, as `TypedTransaction.update` does. `change` is a plain function."""
        return await run_async(self._update(key, change, default))

    async def scan(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        after: str | bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[tuple[bytes, T]]:
        """Return the pairs of key and value that `Transaction.scan` finds."""
        scan = self._scan(prefix=prefix, start=start, end=end, after=after, limit=limit, reverse=reverse)
        return await run_async(scan)
