"""Ops of work queues. `apply.py` applies them, and the request's identity makes a retry take effect once."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from kvstore.reserved import QUEUES
from kvstore.store.ops import BaseOp, Count, R, Runs, Spec
from kvstore.store.queues.layout import Layout
from kvstore.store.results import Ok

if TYPE_CHECKING:
    from kvstore.store.txn.intents import Intents

ENQUEUE: Final = 70
TAKE: Final = 71
EXTEND: Final = 72
ACKNOWLEDGE: Final = 73
GIVE_BACK: Final = 74
PURGE: Final = 75

NAME_BYTES_MAX: Final = 200
SECRET_BYTES: Final = 12
TTL_MS_MIN: Final = 1_000
TTL_MS_MAX: Final = 43_200_000
DELAY_MS_MAX: Final = 43_200_000

Secret = Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]


class QueueOp(BaseOp[R], frozen=True):
    name: Annotated[bytes, Meta(min_length=1, max_length=NAME_BYTES_MAX)]

    def is_blocked(self, intents: Intents) -> bool:
        # A transaction cannot write these keys, but it may have locked one that it reads.
        tag = Layout(self.name).tag
        return any(key.startswith(QUEUES) and tag in key for key in intents.locks)


class EnqueueResult(Ok):
    item_id: int


class Enqueue(QueueOp[EnqueueResult], frozen=True, tag=ENQUEUE):
    SPEC = Spec(level=3)
    value: bytes

    def puts(self) -> Iterable[tuple[bytes, int]]:
        # The id is not known yet, but every id has the same length and no item has this one.
        return ((Layout(self.name).item(0), len(self.value)),)


class TakeResult(Ok):
    item_id: int
    secret: bytes
    deliveries: int
    item: list[bytes | None]
    """Only the value. In this form a session stores None in place of a large one."""


class Take(QueueOp[TakeResult], frozen=True, tag=TAKE):
    """Holds the item that has come back first, or else the oldest fresh one. If there is none the result is
    REFUSED, which sessions do not store: the request can try again under the same identity."""

    SPEC = Spec(level=3, runs=Runs.ON_FULL_DISK, copies=True)
    secret: Secret
    ttl_ms: Annotated[int, Meta(ge=TTL_MS_MIN, le=TTL_MS_MAX)]


class HolderOp(QueueOp[R], frozen=True):
    """Its result is ITEM_LOST unless the secret holds the item."""

    item_id: Count
    secret: Secret


class ExtendResult(Ok):
    ttl_ms: int


class Extend(HolderOp[ExtendResult], frozen=True, tag=EXTEND):
    SPEC = Spec(level=3, runs=Runs.ON_FULL_DISK)


class Acknowledge(HolderOp[Ok], frozen=True, tag=ACKNOWLEDGE):
    SPEC = Spec(level=3, runs=Runs.ON_FULL_DISK)


class GiveBack(HolderOp[Ok], frozen=True, tag=GIVE_BACK):
    SPEC = Spec(level=3, runs=Runs.ON_FULL_DISK)
    delay_ms: Annotated[int, Meta(ge=0, le=DELAY_MS_MAX)]
    is_undelivered: bool
    """The take's caller has left, so the delivery does not count. It does nothing to a confirmed hold, which
    a retry of the take has handed to the caller."""


class PurgeResult(Ok):
    count: int
    has_more: bool


class Purge(QueueOp[PurgeResult], frozen=True, tag=PURGE):
    """Deletes a limited number of items, whether they are held or not."""

    SPEC = Spec(level=3, runs=Runs.ON_FULL_DISK, copies=True)
