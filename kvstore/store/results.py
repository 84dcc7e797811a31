"""Result codes, and the base of the structs that name the fields of results.

The result of an op is a list `[code, field, ...]`, the same on every replica. Sessions store these lists, the
state hash covers them and nodes exchange them, so they are disk and wire format. An apply function returns
the struct that its op declares, or a `Refusal`, and `packed_result` makes the list. `BaseOp.result_of` turns
it back into the struct. A nested list is named where it is read: `Item(*result.prev)`.
"""

from collections.abc import Callable
from typing import Any, Final, NewType

import msgspec
from msgspec.structs import astuple

from kvstore.errors import (
    Compacted,
    Conflict,
    IdempotencyMismatch,
    InvalidArgument,
    ItemLost,
    KeyNotFound,
    KvError,
    LeaseNotFound,
    LockLost,
    NotANumber,
    NotReady,
    OutcomeUnknown,
    OutOfRange,
    Overloaded,
    QuotaExceeded,
    ReadOnly,
    RevisionInFuture,
    ShardSealed,
    TooLarge,
    TxnConflict,
    naming,
)
from kvstore.phrases import QUOTA

OK: Final = 0
PRECONDITION_FAILED: Final = 1
"""Followed by the key's current revision, 0 if the key is absent."""
NOT_A_NUMBER: Final = 2
"""Followed by the key, if a compare has failed so."""
OUT_OF_RANGE: Final = 3
"""Followed by the key's current value."""
SESSION_UNKNOWN: Final = 4
IDENTITY_MISMATCH: Final = 5
SESSION_CAP: Final = 6
LOCKED: Final = 7
"""A transaction holds a key of the command. No op was applied, and sessions do not store this result."""
LEASE_NOT_FOUND: Final = 8
LOCK_LOST: Final = 9
"""Followed by True if an administrator has freed the lock."""
REFUSED: Final = 10
"""The op's deadline (`not_after`) has passed or is too far ahead, so the sender must build the op again with
a new deadline. Sessions do not store this result."""
TXN_FAILED: Final = 11
"""Followed by the failed op's index in its branch (None for a compare), its result, and whether the compares
held."""
READS_TOO_LARGE: Final = 12
"""Followed by the number of bytes that a transaction may read in one shard."""
CLOSED: Final = 13
"""The shard is being restored or, if True follows, recovered from a lost majority. An op of a restore or
recovery gets this code when the shard is not closed for that restore or recovery."""
SEALED: Final = 14
"""The shard has split, and no op was applied. Sessions do not store this result."""
QUEUE_FULL: Final = 20
"""Followed by the length of the lock's queue."""
KEY_NOT_FOUND: Final = 21
COMPACTED: Final = 22
"""Followed by the oldest revision that may be read."""
IN_FUTURE: Final = 23
"""Followed by the newest revision."""
WRITTEN_TWICE: Final = 24
"""A request would change one key twice at one revision."""
TOO_MUCH: Final = 25
"""Followed by the things of which a request has too many, and their limit."""
OTHER_PERMITS: Final = 62
"""In a result, this code is followed by the permits that the semaphore has, and the number that the op asked
for."""
NO_SUCH_HOLDER: Final = 63
"""Followed by the fence that no holder of the lock has."""
OVER_QUOTA: Final = 40
"""In a result, this code is followed by the fields of the op `Refuse`."""
ITEM_LOST: Final = 30
READ_ONLY: Final = 89
"""No op was applied, because the shard is a standby, or has a write barrier. With a barrier, the name of the
switchover's target follows this code. Callers get an error instead of this result."""

Result = list[Any]
Refusal = NewType("Refusal", list[Any])
"""The result of an op that failed: a code other than OK, and the fields that follow it."""


class Fields(msgspec.Struct, array_like=True, gc=False):
    """Names the elements of a list: a result, the answer to a query, or a part of either."""

    def as_list(self) -> list[Any]:
        return [*astuple(self)]


class Trimmed(Fields):
    """Leaves out its last fields while they have their defaults, because earlier releases lack them."""

    def as_list(self) -> list[Any]:
        fields, defaults = [*astuple(self)], [*self.__struct_defaults__]
        while defaults and fields[-1] == defaults.pop():
            fields.pop()
        return fields


class Ok(Fields):
    """Base of the results of ops that succeeded."""

    code: int


class RevisionResult(Ok):
    revision: int
    """The shard's revision after the op."""


class CommandResult(msgspec.Struct, frozen=True, array_like=True):
    replayed: bool
    """All ops had been applied by an earlier try, and nothing was executed this time."""
    results: list[Result]

    @property
    def code(self) -> int:
        """The code of the first op's result. A command that is refused as a whole has its reason here."""
        return code_of(self.results[0]) if self.results else OK

    @property
    def is_sealed(self) -> bool:
        """Whether the shard has split, and refused the whole command."""
        return bool(self.results) and self.results[0][0] == SEALED


def packed_result(result: Ok | Refusal) -> Result:
    return result if isinstance(result, list) else result.as_list()


def code_of(result: Result) -> int:
    code: int = result[0]
    return code


def is_txn_result(result: Result) -> bool:
    """False if `result` is the success of an op other than a transaction. That happens when a client reuses a
    session and sequence number for a different request."""
    return result[0] != OK or (len(result) == 4 and isinstance(result[2], list))


def require_ok(result: Result) -> Result:
    """Returns `result` if its code is OK, else raises `error_of(result)`."""
    error = error_of(result)
    if error is not None:
        raise error
    return result


def error_of(result: Result) -> KvError | None:
    """The error that the caller gets for a result; None if the result is OK."""
    if result[0] == OK:
        return None
    assert result[0] in _ERRORS, f"result code {result[0]} has no error"
    return _ERRORS[result[0]](*result[1:])


def txn_error(position: int | None, cause: Result, succeeded: bool) -> KvError:
    error = error_of(cause)
    assert error is not None, "a transaction failed because of an op that succeeded"
    if position is not None:
        error.fields |= {"op": position, "succeeded": succeeded}
    return error


def _quota_error(name: str, unit: str, limit: int, used: int, added: int) -> KvError:
    detail = f"{QUOTA} {name} allows {limit} {unit}: {used} are in use, and this write would add {added}"
    return QuotaExceeded(detail, quota=name, limit=f"max_{unit}", max=limit, used=used, size=added)


def read_only_error(target: str = "") -> ReadOnly:
    closed = f"a switchover to {target} has closed this cluster to writes"
    return ReadOnly(closed if target else STANDBY_REFUSAL)


STANDBY_REFUSAL: Final = "this cluster is a read-only standby: use its source, or run `kvctl cluster promote`"
_RESTORING: Final = "the store is being restored from a backup"
_RECOVERING: Final = "shards are being recovered from a lost majority; `kvctl cluster recover` completes this"
_ERRORS: Final[dict[int, Callable[..., KvError]]] = {
    PRECONDITION_FAILED: lambda found: Conflict(f"the key's revision is {found}", current_revision=found),
    NOT_A_NUMBER: lambda key=None: naming(NotANumber("the value is not a decimal integer"), key),
    OUT_OF_RANGE: lambda value: OutOfRange("the sum leaves its bounds or 64 bits", value=value),
    SESSION_UNKNOWN: lambda: OutcomeUnknown(
        "the record of this session and sequence is gone", reason="session-unknown"
    ),
    IDENTITY_MISMATCH: lambda: IdempotencyMismatch("this identity was used with another request"),
    SESSION_CAP: lambda holder="", held_bytes=0: Overloaded(
        "no room for a new session on this shard"
        + (f"; {holder} holds {held_bytes} bytes of sessions.bytes_max" if holder else ""),
        retry_after=1,
    ),
    LOCKED: lambda: TxnConflict("a transaction holds a key of this request"),
    LEASE_NOT_FOUND: lambda: LeaseNotFound("there is no such lease; it may have expired"),
    LOCK_LOST: lambda is_freed=False: LockLost(
        "an administrator has freed it" if is_freed else "this token no longer holds the lock or waits for it"
    ),
    NO_SUCH_HOLDER: lambda fence: Conflict(
        f"no holder has fence {fence} now, so nothing was freed", fence=fence
    ),
    ITEM_LOST: lambda: ItemLost(
        "this token no longer holds the item: its time ran out, or it was acknowledged, given back or deleted"
    ),
    TXN_FAILED: txn_error,
    OVER_QUOTA: _quota_error,
    READS_TOO_LARGE: lambda size: TooLarge(
        f"the reads of one shard have more than {size} bytes", limit="txn_read_bytes_max", max=size
    ),
    CLOSED: lambda is_recovery=False: NotReady(_RECOVERING if is_recovery else _RESTORING, retry_after=5),
    READ_ONLY: read_only_error,
    SEALED: lambda: ShardSealed("the shard has split"),
    QUEUE_FULL: lambda count: Overloaded(f"the queue has {count} entries and takes no more", retry_after=1),
    OTHER_PERMITS: lambda permits, asked: InvalidArgument(
        f"this name is in use with permits={permits}, and the request has permits={asked}: all callers must "
        "give the same number, which is 1 for a lock",
        permits=permits,
    ),
    KEY_NOT_FOUND: lambda: KeyNotFound("key not found"),
    COMPACTED: lambda floor: Compacted(f"the history below revision {floor} is compacted", compacted=floor),
    IN_FUTURE: lambda newest: RevisionInFuture(f"the newest revision is {newest}", revision=newest),
    WRITTEN_TWICE: lambda: InvalidArgument("duplicate key given in txn request"),
    TOO_MUCH: lambda things, limit: TooLarge(
        f"one request may have at most {limit} {things}: use smaller ranges", limit=things, max=limit
    ),
}
"""Each function takes the fields that follow the code."""


def foreign_result() -> KvError:
    """The error for a result that does not fit its op. A session replays what it stored, even if the client
    reuses the sequence number for another kind of write."""
    return IdempotencyMismatch("this session and sequence number were used for another kind of request")
