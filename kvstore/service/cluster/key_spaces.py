"""Translates a stored key or prefix into the terms of the port that it belongs to."""

from typing import Any, NamedTuple, Required, TypedDict

from kvstore.base.encoding.bodies import named_bytes
from kvstore.reserved import ETCD_KEYS
from kvstore.rules.access.caller import Caller
from kvstore.store.queues.layout import SUMMARIES, name_in
from kvstore.store.redis.space import PREFIXES, database_of


class InSpace(TypedDict, total=False):
    """Says which part of the store a key belongs to. `space` is keys, etcd, queue or redis, and only redis
    has a `database`."""

    space: Required[str]
    database: int


class Place(NamedTuple):
    space: str
    database: int | None
    name: bytes


def place_of(stored: bytes) -> Place:
    """Return the key's space (keys, etcd, queue or redis), and its name as the clients of that space see it.
    For the key that stores a queue's summary, the name is the queue's name."""
    if stored.startswith(SUMMARIES):
        return Place("queue", None, name_in(stored))
    if (database := database_of(stored)) is not None:
        return Place("redis", database, stored.removeprefix(PREFIXES[database]))
    return Place("etcd" if stored.startswith(ETCD_KEYS) else "keys", None, stored.removeprefix(ETCD_KEYS))


def fields_of(stored: bytes, field: str) -> Any:
    """Describe a stored key or prefix for an answer. Returns a dictionary with the fields of `InSpace`, and
    with the name that clients see under `field`."""
    space, database, name = place_of(stored)
    fields: dict[str, Any] = {"space": space} if database is None else {"space": space, "database": database}
    return named_bytes(field, name, fields)


def may_read(caller: Caller, stored: bytes) -> bool:
    if caller.is_observed:
        return True
    space, database, name = place_of(stored)
    if space == "queue":
        return caller.rights.may_queue(name)
    return caller.rights.may_read(stored) if database is None else caller.rights.may_use_database(database)
