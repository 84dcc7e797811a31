"""Result codes, and the base of the structs that name the fields of results.

The result of an op is a list `[code, field, ...]`, the same on every replica. Sessions store these lists, the
state hash covers them and nodes exchange them, so they are disk and wire format. Code that reads a result or
the answer to a query names its fields with the struct declared beside the op or query: `PutResult(*result)`,
`Item(*answer)`. A nested list is unpacked the same way.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from kvstore.errors import (
    Conflict,
    IdempotencyMismatch,
    KvError,
    LeaseNotFound,
    LockLost,
    NotANumber,
    NotReady,
    OutcomeUnknown,
    OutOfRange,
    Overloaded,
    TooLarge,
    TxnConflict,
)

OK: Final = 0
PRECONDITION_FAILED: Final = 1
"""Followed by the key's current revision, 0 if the key is absent."""
NOT_A_NUMBER: Final = 2
OUT_OF_RANGE: Final = 3
"""Followed by the key's current value."""
SESSION_UNKNOWN: Final = 4
IDENTITY_MISMATCH: Final = 5
SESSION_CAP: Final = 6
LOCKED: Final = 7
"""A transaction holds a key of the command. No op was applied, and sessions do not store this result."""
LEASE_NOT_FOUND: Final = 8
LOCK_LOST: Final = 9
REFUSED: Final = 10
"""The op's `not_after` has passed or is too far ahead: rebuild the op. Sessions do not store this result."""
TXN_FAILED: Final = 11
"""Followed by the failed op's index in its branch, the op's result, and whether the compares held."""
READS_TOO_LARGE: Final = 12
"""Followed by the number of bytes that a transaction may read in one shard."""
CLOSED: Final = 13
"""The shard is being restored or, if True follows, recovered from a lost majority. An op of a restore or
recovery gets this code when the shard is not closed for that restore or recovery."""
QUEUE_FULL: Final = 20
"""Followed by the length of the lock's queue."""

Result = list[Any]


class Fields(msgspec.Struct, array_like=True, gc=False):
    """Names the elements of a list: a result, the answer to a query, or a part of either."""

    def as_list(self) -> list[Any]:
        return list(msgspec.structs.astuple(self))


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


def is_txn_result(result: Result) -> bool:
    """False if `result` is a success of an op that is not a transaction, as when an identity was reused."""
    return result[0] != OK or (len(result) == 4 and isinstance(result[2], list))


def require_ok(result: Result) -> Result:
    """Returns `result` if its code is OK, else raises `error_of(result)`."""
    error = error_of(result)
    if error is not None:
        raise error
    return result


def error_of(result: Result) -> KvError | None:
    """The error that the caller gets for a result; None if the result is OK."""
    match result[0]:
        case 0:
            return None
        case 1:
            return Conflict(f"the key's revision is {result[1]}", current_revision=result[1])
        case 2:
            return NotANumber("the value is not a decimal integer")
        case 3:
            return OutOfRange("the sum leaves its bounds or 64 bits", value=result[1])
        case 4:
            return OutcomeUnknown("the record of this session and sequence is gone", reason="session-unknown")
        case 5:
            return IdempotencyMismatch("this identity was used with another request")
        case 6:
            return Overloaded("no room for a new session on this shard", retry_after=1)
        case 7:
            return TxnConflict("a transaction holds a key of this request")
        case 8:
            return LeaseNotFound("there is no such lease; it may have expired")
        case 9:
            return LockLost("nobody holds or waits by this token: it was given back, or its time ran out")
        case 11:
            _, position, cause, succeeded = result
            error = error_of(cause)
            assert error is not None, "a transaction failed for no reason"
            error.fields |= {"op": position, "succeeded": succeeded}
            return error
        case 12:
            limit = {"limit": "txn_read_bytes_max", "max": result[1]}
            return TooLarge(f"the reads of one shard have more than {result[1]} bytes", **limit)
        case 13 if len(result) > 1:
            return NotReady(
                "shards that had lost their majority are recovered; `kvctl cluster recover` ends it",
                retry_after=5,
            )
        case 13:
            return NotReady("the store is being restored from a backup", retry_after=5)
        case 20:
            return Overloaded(f"the queue has {result[1]} entries and takes no more", retry_after=1)
        case code:
            raise AssertionError(f"result code {code} has no meaning")
