"""Queries and answers as the lists that nodes exchange."""

from typing import Any

import msgspec

from kvstore.store import queries
from kvstore.store.machine import Machine
from kvstore.store.queries import Query


def query_of(packed: list[Any]) -> Query[Any]:
    return queries.decode(msgspec.msgpack.encode(packed))


def encoded_answer(machine: Machine, query: Query[Any]) -> bytes:
    return msgspec.msgpack.encode(queries.packed_answer(machine.query(query)))


def ask_packed(machine: Machine, packed: list[Any]) -> Any:
    """Returns the lists that another node would get. New tests should give `Machine.query` a struct."""
    return msgspec.msgpack.decode(encoded_answer(machine, query_of(packed)))


def holder_of(machine: Machine, name: bytes) -> list[Any] | None:
    """The value, fence and deadline of a lock's oldest holder, and the number of waiters. For a semaphore,
    its permits and the other holders follow. None if the lock is free."""
    if (found := ask_packed(machine, ["lock_queue", name, 0])) is None:
        return None
    holders, _, waiting_count, permits = found
    oldest, *others = (list(each[:3]) for each in holders)
    return [*oldest, waiting_count, *([permits, others] if permits > 1 else [])]
