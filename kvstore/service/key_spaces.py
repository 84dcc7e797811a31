"""Translates a stored key or prefix into the terms of the port that it belongs to."""

from __future__ import annotations

from typing import Any, NamedTuple, Required, TypedDict

from kvstore.access.caller import Caller
from kvstore.reserved import ETCD_KEYS
from kvstore.store.redis.space import PREFIXES, database_of
from kvstore.wire.bodies import named_bytes


class InSpace(TypedDict, total=False):
    """`space` is keys, etcd or redis. Only the last has a `database`."""

    space: Required[str]
    database: int


class Place(NamedTuple):
    space: str
    database: int | None
    name: bytes


def place_of(stored: bytes) -> Place:
    if (database := database_of(stored)) is not None:
        return Place("redis", database, stored.removeprefix(PREFIXES[database]))
    return Place("etcd" if stored.startswith(ETCD_KEYS) else "keys", None, stored.removeprefix(ETCD_KEYS))


def fields_of(stored: bytes, field: str) -> Any:
    """The fields of `InSpace`, and the key or prefix under the name `field`."""
    space, database, name = place_of(stored)
    fields: dict[str, Any] = {"space": space} if database is None else {"space": space, "database": database}
    named_bytes(field, name, fields)
    return fields


def may_read(caller: Caller, stored: bytes) -> bool:
    if caller.is_observed:
        return True
    database = database_of(stored)
    return caller.rights.may_read(stored) if database is None else caller.rights.may_use_database(database)
