"""Python clients of a cluster: `AsyncClient` on asyncio, and `Client`, which blocks.

Internally a call is a *plan*: a generator that yields I/O requests, which the client's *driver* performs.

    from kvstore.client import AsyncClient

    async with AsyncClient("127.0.0.1:7401", "127.0.0.1:7402", timeout=2.0) as kv:
        await kv.put("user/1", b"ann")
        item = await kv.get("user/1")

Every call has a timeout, not a number of retries. After `NotApplied`, the call has changed nothing; after
`OutcomeUnknown`, a write may have happened. A retried write is applied once, because it carries a session and
sequence number that the shards remember.

`Client` returns `Transaction`, `Lock`, `Held`, `Lease` and `Watch`; those of `AsyncClient` begin with
`Async`. These names are imported on first use, so a blocking program never loads asyncio.

The modules:

    base                     the public methods, written once for both clients
    aio, blocking            the two clients, and their drivers, which do the I/O that plans ask for
    op, api_calls            build the request of each call and decode its response
    batch, transactions      do the same for several operations at once
    compares                 the conditions of `commit`
    optimistic, txn_range    what a transaction has read, and the writes that it holds back
    transport                picks the node for a call, encodes it and retries it
    coalesce                 combines concurrent calls into few requests
    watching, coordination   long-running plans: watches, and the renewal of leases and locks
    typed, live, following   values as objects, and copies that a background watch keeps up to date
    steps                    methods of several calls, written once for a class and its asyncio twin
    namespace, environment   views of a client with a prefix, and `from_env`
    guard                    refuses the client's own calls inside `transact` and `Typed.update`
    telemetry                debug logs and OpenTelemetry spans
    queues                   the requests of work queues; `queue_puts` and `queue_takes` have their plans
    routes, session          the client's state: leaders, clocks, failed nodes, identities of writes
"""

from importlib import import_module
from typing import TYPE_CHECKING

from kvstore import errors
from kvstore.client.blocking.client import Client
from kvstore.client.item import Item
from kvstore.client.op import Pending
from kvstore.errors import (
    AccessRefused,
    Compacted,
    ConfirmRequired,
    Conflict,
    CostTooHigh,
    Denied,
    DiskFull,
    HeadersTooLarge,
    IdempotencyMismatch,
    InvalidArgument,
    ItemLost,
    KeyNotFound,
    KvError,
    LeaseNotFound,
    Locked,
    LockLost,
    MethodNotAllowed,
    NodeRefused,
    NoLeader,
    NotANumber,
    NotApplied,
    NotFound,
    NotReady,
    NotUpgradable,
    OutcomeUnknown,
    OutOfRange,
    Overloaded,
    QuotaExceeded,
    RateLimited,
    ReadOnly,
    ReadTimeout,
    RequestTimeout,
    RevisionInFuture,
    StandbyRefused,
    TooLarge,
    TxnConflict,
    Unauthenticated,
    Unavailable,
    Unsupported,
    UnsupportedMedia,
    WrongRoute,
)

if TYPE_CHECKING:
    from kvstore.client import op
    from kvstore.client.aio.client import AsyncClient
    from kvstore.client.aio.coordination import Held as AsyncHeld
    from kvstore.client.aio.coordination import Lease as AsyncLease
    from kvstore.client.aio.lock import Lock as AsyncLock
    from kvstore.client.aio.queue import Job as AsyncJob
    from kvstore.client.aio.queue import Queue as AsyncQueue
    from kvstore.client.aio.txn import Transaction as AsyncTransaction
    from kvstore.client.aio.watch import Watch as AsyncWatch
    from kvstore.client.batch import Batch
    from kvstore.client.blocking.client import Scan as Scan
    from kvstore.client.blocking.coordination import Held, Lease
    from kvstore.client.blocking.lock import Lock
    from kvstore.client.blocking.queue import Job, Queue
    from kvstore.client.blocking.txn import Transaction
    from kvstore.client.blocking.watch import Watch
    from kvstore.client.changes import Change, Delete, Expire, Progress, Put, Resynced
    from kvstore.client.compares import Compare, when, when_range
    from kvstore.client.compares import When as When
    from kvstore.client.compares import WhenRange as WhenRange
    from kvstore.client.live import AsyncLive, Live
    from kvstore.client.queues import HeldItem, QueueInfo, QueueItem
    from kvstore.client.results import (
        DeleteResult,
        IncrResult,
        Leader,
        LeaseInfo,
        LockHolder,
        LockInfo,
        LockWaiter,
        PutResult,
        TouchResult,
    )
    from kvstore.client.schedules import Schedule
    from kvstore.client.transactions import Committed
    from kvstore.client.typed import AsyncTyped, Typed
    from kvstore.client.typed_json import InvalidValue
    from kvstore.client.typed_txn import AsyncTypedTransaction, TypedTransaction

__all__ = [
    "ConfirmRequired",
    "CostTooHigh",
    "RevisionInFuture",
    "Schedule",
    "Unauthenticated",
    "NotFound",
    "KeyNotFound",
    "MethodNotAllowed",
    "RequestTimeout",
    "NotUpgradable",
    "NodeRefused",
    "AccessRefused",
    "ReadOnly",
    "StandbyRefused",
    "UnsupportedMedia",
    "WrongRoute",
    "IdempotencyMismatch",
    "RateLimited",
    "HeadersTooLarge",
    "Unsupported",
    "NotReady",
    "DiskFull",
    "QuotaExceeded",
    "AsyncClient",
    "AsyncHeld",
    "AsyncJob",
    "AsyncLease",
    "AsyncLive",
    "AsyncLock",
    "AsyncQueue",
    "AsyncTransaction",
    "AsyncTyped",
    "AsyncTypedTransaction",
    "AsyncWatch",
    "Batch",
    "Change",
    "Client",
    "Committed",
    "Compacted",
    "Compare",
    "Conflict",
    "Delete",
    "DeleteResult",
    "Denied",
    "Expire",
    "Held",
    "HeldItem",
    "IncrResult",
    "InvalidArgument",
    "InvalidValue",
    "Item",
    "ItemLost",
    "Job",
    "KvError",
    "Leader",
    "Lease",
    "LeaseInfo",
    "LockHolder",
    "LockInfo",
    "LockWaiter",
    "LeaseNotFound",
    "Live",
    "Lock",
    "LockLost",
    "Locked",
    "NoLeader",
    "NotANumber",
    "NotApplied",
    "OutOfRange",
    "OutcomeUnknown",
    "Overloaded",
    "Pending",
    "Progress",
    "Put",
    "PutResult",
    "Queue",
    "QueueInfo",
    "QueueItem",
    "ReadTimeout",
    "Resynced",
    "TooLarge",
    "TouchResult",
    "Transaction",
    "TxnConflict",
    "Typed",
    "TypedTransaction",
    "Unavailable",
    "Watch",
    "errors",
    "op",
    "when",
    "when_range",
]


_LAZY = {
    "aio.client": ("AsyncClient",),
    "aio.coordination": ("AsyncHeld", "AsyncLease"),
    "aio.lock": ("AsyncLock",),
    "aio.queue": ("AsyncJob", "AsyncQueue"),
    "aio.txn": ("AsyncTransaction",),
    "aio.watch": ("AsyncWatch",),
    "batch": ("Batch",),
    "blocking.client": ("Scan",),
    "blocking.coordination": ("Held", "Lease"),
    "blocking.lock": ("Lock",),
    "blocking.queue": ("Job", "Queue"),
    "blocking.txn": ("Transaction",),
    "blocking.watch": ("Watch",),
    "changes": ("Change", "Delete", "Expire", "Progress", "Put", "Resynced"),
    "live": ("AsyncLive", "Live"),
    "queues": ("HeldItem", "QueueInfo", "QueueItem"),
    "schedules": ("Schedule",),
    "results": (
        "DeleteResult",
        "IncrResult",
        "Leader",
        "LeaseInfo",
        "LockHolder",
        "LockInfo",
        "LockWaiter",
        "PutResult",
        "TouchResult",
    ),
    "transactions": ("Committed",),
    "compares": ("Compare", "When", "WhenRange", "when", "when_range"),
    "typed": ("AsyncTyped", "Typed"),
    "typed_json": ("InvalidValue",),
    "typed_txn": ("AsyncTypedTransaction", "TypedTransaction"),
}
"""The names that are imported on first use, by module. Inside the `aio` modules the classes have no `Async`
prefix (`AsyncHeld` is `Held`), except for `AsyncClient`."""

if not TYPE_CHECKING:  # otherwise a type checker would accept any name, even a misspelt one

    def __getattr__(name):
        for module, names in _LAZY.items():
            if name in names:
                found = import_module(f"kvstore.client.{module}")
                return getattr(found, name if hasattr(found, name) else name.removeprefix("Async"))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
