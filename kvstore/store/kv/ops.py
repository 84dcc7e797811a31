"""Ops on keys, and the two by which a leader looks after its tablet. What they do is in `mvcc` and `expiry`.

Where an op may have options and has none, it is packed without them: `commands.put` and its like see to it.
"""

from __future__ import annotations

from typing import Annotated, Final, TypedDict

from msgspec import Meta

from kvstore.store.format.bounds import StoreLimits
from kvstore.store.ops import Count, Int64, Key, Op, Packed, Positive, Shape
from kvstore.store.results import Fields, RevisionResult

PUT: Final = 1
DELETE: Final = 2
INCR: Final = 3
DELETE_RANGE: Final = 4
LIMITS: Final = 5
EXPIRE: Final = 6

LEASE_ID_BYTES_MAX: Final = 128


class Item(Fields):
    """One version of a key."""

    value: bytes | None
    """None in a `keys_only` scan, and in a replayed result whose values were too large to store."""
    revision: int
    create_revision: int
    version: int
    content_type: str | None
    lease: bytes | None
    deadline_ms: int | None
    """The shard clock at which the key expires."""


class DeleteOptions(TypedDict, total=False):
    if_revision: Count
    """0: the key must be absent."""
    if_present: bool
    prev: bool
    """Give back what was there."""


class PutOptions(DeleteOptions, total=False):
    content_type: str
    if_absent: bool
    ttl_ms: Count
    """The key expires so long after the entry's shard clock."""
    lease: Annotated[bytes, Meta(min_length=1, max_length=LEASE_ID_BYTES_MAX)]
    """Id of the lease that the key is tied to. The next two if it lives on another shard, see `leases`."""
    lease_generation: Count
    """0: there is no such lease."""
    lease_until_ms: Count
    """Not-after, in the clock of the key's shard."""


class RangeOptions(TypedDict, total=False):
    limit: Count
    """Most keys to delete, in key order."""


class PutResult(RevisionResult):
    version: int
    created: bool
    prev: Packed | None
    """The replaced `Item`, if the option `prev` is set."""


class Put(Shape, frozen=True, tag=PUT):
    key: Key
    value: bytes
    options: PutOptions | None = None

    def fault(self) -> str | None:
        options = self.options or {}
        if "lease" not in options:
            is_odd = "lease_generation" in options or "lease_until_ms" in options
            return "what is said about a lease needs its id" if is_odd else None
        if options.get("lease_generation") and "lease_until_ms" not in options:
            return "a lease of another shard needs a not-after"
        return None


def lease_of(op: Op) -> bytes | None:
    """Id of the lease that an op ties its key to."""
    return op.options.get("lease") if isinstance(op, Put) and op.options else None


def attached(op: Op, to: PutOptions) -> Put:
    """A put that names a lease, with what `to` says of it."""
    assert isinstance(op, Put), "only a put ties its key to a lease"
    return Put(op.key, op.value, (op.options or {}) | to)


class DeleteResult(RevisionResult):
    deleted: int
    """0 or 1."""
    prev: Packed | None
    """The deleted `Item`, if the option `prev` is set."""


class Delete(Shape, frozen=True, tag=DELETE):
    SHRINKS = True
    key: Key
    options: DeleteOptions | None = None


class IncrResult(RevisionResult):
    value: int


class Incr(Shape, frozen=True, tag=INCR):
    key: Key
    by: Int64
    low: Int64 | None
    high: Int64 | None


class DeleteRangeResult(RevisionResult):
    deleted: int
    has_more: bool
    """The op reached a limit and left keys in the range."""


class DeleteRange(Shape, frozen=True, tag=DELETE_RANGE):
    """Delete the keys in [start, end); `end` None: to the last key."""

    SHRINKS = True
    start: bytes
    end: bytes | None
    options: RangeOptions | None = None


class SetLimits(Shape, frozen=True, tag=LIMITS):
    limits: StoreLimits


class ExpireResult(RevisionResult):
    expired: int
    has_more: bool


class Expire(Shape, frozen=True, tag=EXPIRE):
    """Carry out at most `limit` deadlines that have come. Void in an entry of another term."""

    SHRINKS = True
    term: Positive
    limit: Positive
