"""The requests that set keys of the etcd and Redis ports back, in a live cluster."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

CHANGES_MAX: Final = 500
MEMBERS_MAX: Final = 2000
"""A request has at most `CHANGES_MAX` changes, and one change at most this many members of a collection."""
TTL_MS_MAX: Final = 1 << 62
STAGE: Final = b"kvstore:undo:"
"""The prefix of a *stage*: a temporary Redis key that collects the members of a large collection until all
parts have arrived."""

type Outcome = Literal["written", "raced", "lease_ended", "too_large", "over_quota"]
type _Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class EtcdChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Puts the key, or deletes it if there is no `value`. This happens only if the key's `mod_revision`
    equals `revision`, where 0 means that the key must be absent."""

    key: Annotated[bytes, Meta(min_length=1)]
    revision: _Count = 0
    value: bytes | None = None
    lease: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] = 0


class RedisChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Replaces the key by `value`, its record in a backup, or deletes it if there is no `value`. This happens
    only if the key is unchanged since `revision`, where 0 means that it must be absent. Each of `members` is
    the key of a member's record, without the collection's id, and its value. A large collection is sent in
    numbered parts with the same `stage`, and only the last part has `value`. A part with neither `value` nor
    `members` discards the parts so far."""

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
