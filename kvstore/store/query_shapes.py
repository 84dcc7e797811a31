"""The shapes of all queries (`queries`), for who takes one from another node: what passes `check` can be run.

A query that a later release knows, or one of its options, gets an error that says so: to leave an option out
would give another answer than was asked for.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from kvstore.errors import InvalidArgument
from kvstore.store.counters.ops import Group, Subject
from kvstore.store.identity import Identity

Count = Annotated[int, Meta(ge=0)]


class _Shape(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A query begins with its name, the tag."""


class _RangeOptions(msgspec.Struct, forbid_unknown_fields=True):
    revision: Count | None = None
    after: bytes | None = None
    limit: Count | None = None
    bytes_max: Count | None = msgspec.field(default=None, name="bytes")
    reverse: bool = False
    keys_only: bool = False


class _ChangeOptions(msgspec.Struct, forbid_unknown_fields=True):
    keys: list[bytes] | None = None
    prefixes: list[bytes] | None = None
    limit: Count | None = None
    bytes_max: Count | None = msgspec.field(default=None, name="bytes")
    prev: bool = False


class Get(_Shape, tag="get"):
    key: bytes
    revision: Count | None = None


class Wait(_Shape, tag="wait"):
    key: bytes
    revision: Count | None


class Revision(_Shape, tag="revision"):
    pass


class Gets(_Shape, tag="gets"):
    keys: list[bytes]


class Scan(_Shape, tag="scan"):
    start: bytes
    end: bytes | None
    options: _RangeOptions


class CountKeys(Scan, tag="count"):
    pass


class Changes(_Shape, tag="changes"):
    from_revision: Count
    options: _ChangeOptions


class Claim(_Shape, tag="claim"):
    name: bytes
    claim: bytes


class Holder(_Shape, tag="holder"):
    name: bytes


class Lease(_Shape, tag="lease"):
    lease_id: bytes
    shard: Count | None


class Leases(_Shape, tag="leases"):
    lease_ids: list[bytes]


class LeaseOwners(Leases, tag="lease_owners"):
    pass


class LeaseList(_Shape, tag="lease_list"):
    after: bytes
    limit: Count


class LeaseShards(_Shape, tag="lease_shards"):
    generation: Count


class LeaseKeys(_Shape, tag="lease_keys"):
    lease_id: bytes
    generation: Count
    after: bytes
    limit: Count


class LeaseEnds(_Shape, tag="lease_ends"):
    after: Count
    limit: Count


class Clock(_Shape, tag="clock"):
    pass


class Restore(_Shape, tag="restore"):
    pass


class Txns(_Shape, tag="txns"):
    after: bytes
    limit: Count


class Written(_Shape, tag="written"):
    revision: Count


class Info(_Shape, tag="info"):
    pass


class Counters(_Shape, tag="counters"):
    counters: list[tuple[Group, Subject]]
    identity: Identity | None


Query = (
    Get
    | Wait
    | Revision
    | Gets
    | Scan
    | CountKeys
    | Changes
    | Claim
    | Holder
    | Lease
    | Leases
    | LeaseOwners
    | LeaseList
    | LeaseShards
    | LeaseKeys
    | LeaseEnds
    | Clock
    | Restore
    | Txns
    | Written
    | Info
    | Counters
)

_check: Final = msgspec.msgpack.Decoder(Query).decode
_decode: Final = msgspec.msgpack.Decoder().decode


def decode(packed: bytes) -> list[Any]:
    """The query in `packed`, of a name, length and types that `queries` can answer.

    Raises: InvalidArgument."""
    try:
        _check(packed)
        query: list[Any] = _decode(packed)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"this release does not know such a query: {error}") from None
    return query
