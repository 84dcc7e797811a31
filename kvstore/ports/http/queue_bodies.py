"""The bodies of the requests and answers of work queues."""

from typing import Annotated, NotRequired, TypedDict

import msgspec

from kvstore.base.encoding.bodies import Duration, Text
from kvstore.store.queues.ops import DELIVERIES_MAX


class NewItem(msgspec.Struct, forbid_unknown_fields=True):
    value: Text = None
    value_b64: Text = None
    delay: Duration = None


class NewItems(msgspec.Struct, forbid_unknown_fields=True):
    items: list[NewItem]


class Turn(msgspec.Struct, forbid_unknown_fields=True):
    """`ack` has the tokens of finished jobs, and `take` says how many items are wanted. `ttl` is one
    duration, or a list with one for each item. The other fields are the parameters of a take."""

    ack: list[str] = []
    take: int = 0
    ttl: str | int | float | list[str | int | float] | None = None
    wait: Duration = None
    max_deliveries: Annotated[int, msgspec.Meta(ge=1, le=DELIVERIES_MAX)] | None = None
    ordered: bool = False


class Enqueued(TypedDict):
    id: int


class Job(TypedDict):
    id: int
    token: str
    deliveries: int
    ttl_ms: int
    value: NotRequired[str]
    value_b64: NotRequired[str]


class JobKept(TypedDict):
    ttl_ms: int


class JobEnded(TypedDict):
    id: int


class QueueCounts(TypedDict):
    name: str
    waiting: int
    held: int
    dead: int
    oldest_ms: int | None


class Peeked(TypedDict):
    id: int
    deliveries: int
    value: NotRequired[str]
    value_b64: NotRequired[str]


class DeadLetter(Peeked):
    error: str


class DeadLetterPage(TypedDict):
    items: list[DeadLetter]
    next: str | None


class Retried(TypedDict):
    retried: int


class QueuePage(TypedDict):
    queues: list[QueueCounts]
    next: str | None


class QueueDeleted(TypedDict):
    deleted: int


class ItemResult(TypedDict):
    status: int
    id: NotRequired[int]
    code: NotRequired[str]
    detail: NotRequired[str]


class AllEnqueued(TypedDict):
    results: list[ItemResult]


class TurnJob(Job):
    after_expiry: bool


class TurnResult(TypedDict):
    acked: list[bool]
    jobs: list[TurnJob]


class HeldItem(Peeked):
    age_ms: int | None
    due_in_ms: int
    error: str


class HeldItemPage(TypedDict):
    items: list[HeldItem]
    next: str | None


class WaitingItem(Peeked):
    error: str


class WaitingItemPage(TypedDict):
    items: list[WaitingItem]
    next: str | None


class Cancelled(TypedDict):
    cancelled: bool
