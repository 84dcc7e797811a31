"""The reads and the commit of an optimistic transaction, shared by `Client` and `AsyncClient`."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from kvstore.client import op
from kvstore.client.base.driver import BaseDriver
from kvstore.client.item import Item
from kvstore.client.transactions import Committed, OptimisticTxn, read_all
from kvstore.client.transport.plan import ApiCall, Plan, execute
from kvstore.errors import Conflict, KvError, NotApplied, OutcomeUnknown

_COMMITTED = "has been committed"
_running: ContextVar[BaseTransaction | None] = ContextVar("kvstore_transact", default=None)


def may_run_again() -> bool:
    """Whether the caller is inside a function that `transact` would repeat after a conflict."""
    transaction = _running.get()
    return transaction is not None and transaction._end is None and not transaction._has_applied


class BaseTransaction(OptimisticTxn):
    _has_committed = False

    def __init__(self, driver: BaseDriver, deadline: float) -> None:
        super().__init__()
        self._driver = driver
        self._deadline = deadline
        self._failure: KvError | None = None
        """The error of a commit that must not be sent again."""

    def __del__(self) -> None:
        if getattr(self, "_writes", None) and self._end is None and not self._has_tried:
            message = "a transaction's writes were never committed: use it in a `with` block"
            warnings.warn(message, RuntimeWarning, stacklevel=2)

    @property
    def _is_committed(self) -> bool:
        return self._has_committed and not self._writes

    def _leave(self) -> None:
        """End the transaction at the end of its block or function."""
        self._end = self._end or (_COMMITTED if self._is_committed else "has ended without a commit")

    def _check_readable(self) -> None:
        """Reads stay possible after a commit. After any other end they would show writes that never
        happened."""
        if self._end != _COMMITTED:
            self._check_open()

    @contextmanager
    def _one_run(self) -> Iterator[None]:
        """Wrap one run of the function given to `transact`. If the function has already committed, a later
        `NotApplied` error is replaced, because it would wrongly tell the caller that the run is safe to
        repeat."""
        token = _running.set(self)
        try:
            yield
        except NotApplied as error:
            if self._has_applied or (self._writes and isinstance(self._failure, OutcomeUnknown)):
                end = _COMMITTED if self._has_applied else self._end
                detail = f"the transaction {end}, and then its function failed: {error}"
                raise OutcomeUnknown(detail, reason="failed-after-commit") from error
            raise
        finally:
            self._leave()
            # The reset fails if the garbage collector closes this coroutine, because that runs in another
            # context.
            with suppress(ValueError):
                _running.reset(token)

    def _committing(self, call: ApiCall[Committed] | None) -> Plan[None]:
        if self._failure is not None:
            raise self._failure
        self._check_open()
        assert call is not None, "an open transaction has something to commit here"
        self._end, self._has_tried = "is being committed, or its commit was interrupted", True
        try:
            driver = self._driver
            self._settle((yield from execute(driver.core, call, self._left_s(), driver.event())))
        except KvError as error:
            if isinstance(error, NotApplied) and not isinstance(error, Conflict):
                self._end = None  # the caller may try again
            else:
                self._end, self._failure = f"has ended with {type(error).__name__}", error
            raise
        self._end, self._has_committed = None, True

    def _view(self, key: bytes) -> Item | None:
        known = self._known(key)
        assert known is not None, "the key was read or written"
        item = known[0]
        return item if self._namespace is None else self._namespace.shown(item)

    def _left_s(self) -> float:
        raise NotImplementedError


class TransactionCommands(BaseTransaction):
    def get(self, key: str | bytes) -> Item | None:
        """Read a key. The transaction sees its own writes, and reads each key from the store only once."""
        self._check_readable()
        encoded = self._stored(key)
        if not self._unknown([encoded]):
            return self._driver.ready(self._view(encoded))

        def finish(item: Item | None) -> Item | None:
            self._remember(encoded, item)
            return self._view(encoded)

        return self._driver.call_then(op.get(encoded).as_call(), self._left_s(), finish)

    def get_all(self, *keys: str | bytes) -> list[Item | None]:
        """Like `get`, but reads several keys atomically, also across shards."""
        self._check_readable()
        encoded = [self._stored(key) for key in keys]
        missing = self._unknown(encoded)

        def finish(items: list[Item | None]) -> list[Item | None]:
            for key, item in zip(missing, items, strict=True):
                self._remember(key, item)
            return [self._view(key) for key in encoded]

        if not missing:
            return self._driver.ready(finish([]))
        return self._driver.call_then(read_all(missing), self._left_s(), finish)

    def commit(self) -> None:
        """Apply the writes. The end of the block calls this. Raises Conflict if a key that was read has
        changed. Each write is applied once: another call sends only the writes since this one, in a
        transaction of their own. A write after the block raises RuntimeError."""
        call = None if self._is_committed else self._call()
        if call is None and self._end in (None, _COMMITTED):
            self._has_committed = True
            return self._driver.ready(None)
        return self._driver.drive(self._committing(call))
