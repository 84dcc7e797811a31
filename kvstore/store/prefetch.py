"""Names the keys that entries and queries will read, and reads them ahead to fill the caches.

A key that is missing here only costs a read on the event loop, and a needless one a read in a thread.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

import msgspec

from kvstore.raft.messages import NORMAL, Entry
from kvstore.store import deadlines
from kvstore.store.engine.interface import Engine
from kvstore.store.expiry import EXPIRED_MAX
from kvstore.store.format import keys, records
from kvstore.store.kv.ops import Expire
from kvstore.store.leases.ends import KEYS_MAX
from kvstore.store.leases.ops import Ended, EndedGeneration
from kvstore.store.machine import Machine
from kvstore.store.ops import KEY_CODES, unpack
from kvstore.store.queries import Query

_decode: Final = msgspec.msgpack.Decoder().decode


def cold_keys_of_query(machine: Machine, query: Query[Any]) -> list[bytes]:
    """Raises: Fatal or Corrupt if the tablet fails."""
    return [key for key in query.single_keys() if _lacks_head(machine, key) or _lacks_value(machine, key)]


def cold_keys_of_entries(machine: Machine, entries: Sequence[Entry]) -> list[bytes]:
    """Raises: Fatal or Corrupt if the tablet fails."""
    return [key for key in dict.fromkeys(_keys_of(machine, entries)) if _lacks_head(machine, key)]


def warm(engine: Engine, user_keys: Sequence[bytes], *, with_values: bool) -> None:
    """Blocks, and may run in any thread."""
    heads = engine.warm([keys.HEAD + key for key in user_keys])
    if with_values:
        for place in filter(None, map(_place_of_value, heads)):
            engine.warm([place])


def _lacks_head(machine: Machine, key: bytes) -> bool:
    return not machine.has_cached_head(keys.HEAD + key)


def _lacks_value(machine: Machine, key: bytes) -> bool:
    place = _place_of_value(machine.head(keys.HEAD + key))
    return place is not None and not machine.engine.is_cached(place)


def _place_of_value(head: bytes | None) -> bytes | None:
    return records.reference_of(head).place if head and head[0] & records.HAS_REFERENCE else None


def _keys_of(machine: Machine, entries: Sequence[Entry]) -> Iterator[bytes]:
    expired_count = leased_count = clock_ms = 0
    ended: dict[EndedGeneration, None] = {}
    for entry in entries:
        if entry.kind != NORMAL:
            continue
        clock_ms, *commands = _decode(entry.payload)
        for packed in (op for command in commands for op in command[1:]):
            if packed[0] in KEY_CODES:
                yield packed[1]
            elif isinstance(op := unpack(packed), Expire):
                expired_count += min(op.limit, EXPIRED_MAX)
            elif isinstance(op, Ended):
                leased_count += min(op.limit, KEYS_MAX)
                ended |= {(lease_id, generation, kind): None for lease_id, generation, kind in op.generations}
            else:
                yield from chain(*op.lock_sets())
    yield from islice(_leased_keys(machine.engine, ended), leased_count)
    deadlines_due = islice(_due_deadlines(machine, clock_ms), expired_count)
    yield from (subject for _, kind, subject in deadlines_due if kind == deadlines.KEY)


def _leased_keys(engine: Engine, generations: Iterable[EndedGeneration]) -> Iterator[bytes]:
    for lease_id, generation, _ in generations:
        start, end = (keys.leased_keys_of(lease_id, generation + step) for step in (0, 1))
        yield from (key[len(start) :] for key, _ in engine.scan(start, end))


def _due_deadlines(machine: Machine, clock_ms: int) -> Iterator[tuple[int, int, bytes]]:
    if machine.first_deadline_ms is not None:
        start, end = (keys.DEADLINE + keys.number(each) for each in (machine.first_deadline_ms, clock_ms + 1))
        yield from (deadlines.parts(key) for key, _ in machine.engine.scan(start, end))
