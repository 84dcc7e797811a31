"""The reads and the commit of an optimistic transaction, shared by `Client` and `AsyncClient`."""

from __future__ import annotations

from kvstore.client import codec, op
from kvstore.client.base.driver import BaseDriver
from kvstore.client.item import Item
from kvstore.client.transactions import OptimisticTxn, read_all


class BaseTransaction(OptimisticTxn):
    def __init__(self, driver: BaseDriver, deadline: float) -> None:
        super().__init__()
        self._driver = driver
        self._deadline = deadline

    def _view(self, key: bytes) -> Item | None:
        known = self._known(key)
        assert known is not None, "the key was read or written"
        return known[0]

    def _left_s(self) -> float:
        raise NotImplementedError


class TransactionCommands(BaseTransaction):
    def get(self, key: str | bytes) -> Item | None:
        """Read a key. The transaction sees its own writes, and reads each key from the store only once."""
        encoded = codec.key_bytes(key)
        if not self._unknown([encoded]):
            return self._driver.ready(self._view(encoded))

        def finish(item: Item | None) -> Item | None:
            self._remember(encoded, item)
            return self._view(encoded)

        return self._driver.call_then(op.get(encoded).as_call(), self._left_s(), finish)

    def get_all(self, *keys: str | bytes) -> list[Item | None]:
        """Like `get`, but reads several keys atomically, also across shards."""
        missing = self._unknown(keys)

        def finish(items: list[Item | None]) -> list[Item | None]:
            for key, item in zip(missing, items, strict=True):
                self._remember(key, item)
            return [self._view(codec.key_bytes(key)) for key in keys]

        if not missing:
            return self._driver.ready(finish([]))
        return self._driver.call_then(read_all(missing), self._left_s(), finish)

    def commit(self) -> None:
        """Apply the writes. The end of the block calls this. Raises Conflict if a key that was read has
        changed."""
        call = self._call()
        if call is None:
            return self._driver.ready(None)
        return self._driver.call_then(call, self._left_s(), self._settle)
