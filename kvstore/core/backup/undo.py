"""The requests that set keys of the etcd and Redis ports back, in a live cluster."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

CHANGES_MAX: Final = 500
MEMBERS_MAX: Final = 2000
"""A request has at most this many changes, and a change this many records of members."""
TTL_MS_MAX: Final = 1 << 62
STAGE: Final = b"kvstore:undo:"
"""Begins the name of a *stage*: a Redis key that owns a large collection's members until all have arrived."""

Outcome = Literal["written", "raced", "lease_ended", "too_large", "over_quota"]
_Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class EtcdChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Puts the key, or without `value` deletes it, if its `mod_revision` is `revision`: 0 if it is absent."""

    key: Annotated[bytes, Meta(min_length=1)]
    revision: _Count = 0
    value: bytes | None = None
    lease: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] = 0


class RedisChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Replaces the key by the record `value` of a backup, or without `value` deletes it, if it is unchanged
    since `revision`: 0 if it is absent. `members` are pairs of a record's key, without the collection's id,
    and its value. A large collection comes in numbered parts with one `stage`, of which only the last has
    `value`. A part with neither `value` nor `members` gives the stage up."""

    key: bytes
    revision: _Count = 0
    value: Annotated[bytes, Meta(min_length=1)] | None = None
    ttl_ms: Annotated[int, Meta(ge=1, le=TTL_MS_MAX)] | None = None
    members: Annotated[
        list[Annotated[list[bytes], Meta(min_length=2, max_length=2)]], Meta(max_length=MEMBERS_MAX)
    ] = []
    stage: Annotated[bytes, Meta(max_length=32)] = b""
    part: _Count = 0


class EtcdChanges(msgspec.Struct, forbid_unknown_fields=True):
    changes: Annotated[list[EtcdChange], Meta(max_length=CHANGES_MAX)]


class RedisChanges(msgspec.Struct, forbid_unknown_fields=True):
    changes: Annotated[list[RedisChange], Meta(max_length=CHANGES_MAX)]


class Undone(msgspec.Struct):
    outcomes: list[Outcome]
