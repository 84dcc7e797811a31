"""What counts against a quota: the name and the value of each present key. History does not count."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec

from kvstore.reserved import QUEUES, REDIS_KEYS, SCHEDULES, prefix_end
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.redis import space

PAGE_RECORDS_MAX: Final = 1000
PAGE_BYTES_MAX: Final = 1 << 20
"""These two bounds keep one call of `page_of` to a few milliseconds."""
LOOKED_UP_BYTES_MAX: Final = 8 << 20
"""`growth_of` reads at most this many bytes of old values. It counts the remaining keys as new, which can
only overestimate."""
_ITEMS: Final = QUEUES + b"i/{"


class Use(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A number of bytes and of keys: what is stored under a prefix, or by how much that changes."""

    bytes: int = 0
    keys: int = 0

    def __add__(self, other: Use) -> Use:
        return Use(self.bytes + other.bytes, self.keys + other.keys)

    def __sub__(self, other: Use) -> Use:
        return Use(self.bytes - other.bytes, self.keys - other.keys)

    def __bool__(self) -> bool:
        return bool(self.bytes or self.keys)

    def gain(self) -> Use:
        return Use(max(0, self.bytes), max(0, self.keys))


NOTHING: Final = Use()


def counted_as(key: bytes) -> bytes:
    """Returns the key to compare with a quota's prefix. A quota on queues has the prefix of their items, and
    covers their schedules too."""
    return _ITEMS + key[len(SCHEDULES) :] if key.startswith(SCHEDULES) else key


def covered_by(prefix: bytes) -> tuple[bytes, ...]:
    """The inverse of `counted_as`: the sorted prefixes of all keys that count for a quota."""
    return (prefix, SCHEDULES + prefix[len(_ITEMS) :]) if prefix.startswith(_ITEMS) else (prefix,)


def use_of(key: bytes, value_bytes: int | None) -> Use:
    """Returns what a key counts against a quota; `value_bytes` is None if it is absent. A member of a Redis
    collection counts as bytes but not as a key, and a database's internal records do not count."""
    if value_bytes is None:
        return NOTHING
    if key.startswith(REDIS_KEYS) and not space.is_named_key(key):
        return Use(len(key) + value_bytes, 0) if space.is_member(key) else NOTHING
    return Use(len(key) + value_bytes, 1)


def use_of_head(key: bytes, head: bytes | None) -> Use:
    return NOTHING if head is None else use_of(key, records.value_bytes(head))


def growth_of(
    puts: Iterable[tuple[bytes, int]], prefixes: tuple[bytes, ...], head: Callable[[bytes], bytes | None]
) -> dict[bytes, Use]:
    """Returns the most that the puts, as (key, bytes of the value), can add under each prefix. `head` reads a
    key's stored record."""
    sizes: dict[bytes, int] = {}
    for key, value_bytes in puts:
        if counted_as(key).startswith(prefixes):
            sizes[key] = max(value_bytes, sizes.get(key, 0))
    changes, read_bytes = [], 0
    for key, value_bytes in sizes.items():
        old = head(keys.HEAD + key) if read_bytes < LOOKED_UP_BYTES_MAX else None
        read_bytes += len(old or b"")
        changes.append((key, (use_of(key, value_bytes) - use_of_head(key, old)).gain()))
    return gains_of(changes, prefixes)


def gains_of(changes: Iterable[tuple[bytes, Use]], prefixes: tuple[bytes, ...]) -> dict[bytes, Use]:
    """Adds up the changes in use under each prefix, and returns the growth of each prefix whose bytes or keys
    increase."""
    sums: dict[bytes, Use] = {}
    for key, change in changes:
        for prefix in filter(counted_as(key).startswith, prefixes):
            sums[prefix] = sums.get(prefix, NOTHING) + change
    return {prefix: gain for prefix, total in sums.items() if (gain := total.gain())}


def page_of(
    engine: Engine, prefixes: Iterable[bytes], start: bytes
) -> tuple[list[tuple[bytes, Use]], bytes | None]:
    """Returns a page of the keys under the sorted `prefixes` from `start` on, each with its use, and the
    start of the next page."""
    rows: list[tuple[bytes, Use]] = []
    byte_count = 0
    for key, head in chain.from_iterable(heads_of(engine, prefix, start) for prefix in prefixes):
        if len(rows) >= PAGE_RECORDS_MAX or byte_count >= PAGE_BYTES_MAX:
            return rows, key
        rows.append((key, use_of_head(key, head)))
        byte_count += len(head)
    return rows, None


def heads_of(engine: Engine, prefix: bytes, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    end = prefix_end(keys.HEAD + prefix) or keys.HEAD_END
    first = keys.HEAD + max(prefix, start)
    return ((key[1:], head) for key, head in (engine.scan(first, end) if first < end else ()))
