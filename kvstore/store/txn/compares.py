"""Compares of transactions. An absent key has revision, create revision and version 0 and no lease.

An absent key has no value: nothing is equal to it, below it or above it, and every value differs from it.
(etcd calls even `!=` false there, because its protocol cannot tell "absent" from "empty"; ours can.)
Values and leases are compared as bytes; a key without a lease has a lease of None, which only `=` and `!=`
tell apart.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any, Final

from kvstore.store.format import records
from kvstore.store.txn import ops as txn_commands
from kvstore.store.txn.ops import Compare
from kvstore.store.write_batch import WriteBatch

_OPERATORS: Final[tuple[Callable[[Any, Any], bool], ...]] = (
    operator.eq,
    operator.ne,
    operator.lt,
    operator.le,
    operator.gt,
    operator.ge,
)
_EQUAL: Final = txn_commands.OPERATORS["eq"]
_DIFFERENT: Final = txn_commands.OPERATORS["ne"]
_ABSENT: Final = [None, 0, 0, 0, None, None, None]
_PLACES: Final = {
    txn_commands.VALUE: 0,
    txn_commands.REVISION: 1,
    txn_commands.CREATE_REVISION: 2,
    txn_commands.VERSION: 3,
    txn_commands.LEASE: 5,
}
"""Where an item has the field."""


def hold(batch: WriteBatch, compares: Iterable[Compare]) -> bool:
    """Whether all compares hold in the write batch's state."""
    return all(_holds(batch, *compare) for compare in compares)


def _holds(batch: WriteBatch, key: bytes, field: int, comparison: int, operand: Any) -> bool:
    head = batch.head(b"h" + key)
    item = _ABSENT if head is None else records.item(head)
    found = item[_PLACES[field]]
    if comparison not in (_EQUAL, _DIFFERENT) and (found is None or operand is None):
        return False
    return _OPERATORS[comparison](found, operand)
