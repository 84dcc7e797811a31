"""MEMORY USAGE and OBJECT, which describe how a key is stored."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, check_option_count, integer
from kvstore.ports.redis.engine.commands.sets import POSITION_BYTES
from kvstore.ports.redis.engine.cursors import Walk
from kvstore.ports.redis.engine.database import PAGE_ROWS_MAX, Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.records import Row
from kvstore.ports.redis.engine.replies import CommandError, Reply
from kvstore.ports.redis.engine.table import Arguments, command
from kvstore.ports.redis.engine.tree import Tree

_KEY: Final = (2, 2, 1)
_PLACES: Final = 16
"""MEMORY USAGE estimates a collection's size from samples at up to this many evenly spaced positions."""
_ENCODINGS: Final = {
    Kind.STRING: b"raw",
    Kind.HASH: b"hashtable",
    Kind.SET: b"hashtable",
    Kind.LIST: b"quicklist",
    Kind.ZSET: b"skiplist",
    Kind.STREAM: b"stream",
}
"""What OBJECT ENCODING reports. Each type has one format here, named like Redis' format for large values."""


@command("memory|usage", -3, "readonly", _KEY)
def usage(database: Database, arguments: Arguments) -> Work[Reply]:
    """Returns the bytes of the key's records on one replica, before compression and without history."""
    name, samples = arguments[0], _parse_samples(arguments[1:])
    record = database.find(name)
    if record is None:
        return None
    byte_count, kind = len(layout.key_of(name)) + len(record[0]), Kind(record[0][0])
    if kind is Kind.STRING or (header := database.collection(name, kind)) is None:
        return byte_count
    count = min(samples or header.size, header.size)
    if kind in (Kind.HASH, Kind.ZSET):
        # Members are stored in the order of their hashes, so the first are a random sample.
        members = Walk.of_members(database, header).pages(rows_max=min(count, PAGE_ROWS_MAX))
        byte_count += yield from _estimate(database, _row_sizes(members), count, header.size)
    if kind is Kind.SET:

        def positions(start: int, stop: int) -> Iterator[list[int]]:
            low, high = (header.order + each.to_bytes(POSITION_BYTES) for each in (start, stop))
            return _row_sizes(database.pages(low, high))

        # Each set member has a second record of the same size, with key and value swapped.
        byte_count += 2 * (yield from _estimate_in_order(database, positions, count, header.size))
    elif kind is not Kind.HASH and (tree := Tree(database, header)).has_pages:

        def leaves(start: int, stop: int) -> Iterator[list[int]]:
            return (list(map(len, items)) for _, items in tree.runs(start, stop))

        byte_count += yield from _estimate_in_order(database, leaves, count, header.size)
    if kind is Kind.STREAM:
        byte_count += yield from _group_bytes(database, header)
    return byte_count


def _parse_samples(words: Arguments) -> int:
    check_option_count(words)
    samples = 5
    for at in range(0, len(words), 2):
        if words[at].lower() != b"samples" or at + 1 == len(words) or (samples := integer(words[at + 1])) < 0:
            raise CommandError(SYNTAX_ERROR)
    return samples


def _row_sizes(pages: Iterable[list[Row]]) -> Iterator[list[int]]:
    return ([len(key) + len(value) for key, value, _ in rows] for rows in pages)


def _estimate(database: Database, pages: Iterable[list[int]], count: int, size: int) -> Work[int]:
    """Estimates the bytes of all `size` items from a sample: the first `count` item sizes in `pages`."""
    byte_count, left = 0, count
    for sizes in pages:
        byte_count, left = byte_count + sum(sizes[:left]), left - len(sizes)
        yield from database.pace(1)
        if left <= 0:
            break
    return byte_count * size // max(count, 1)


def _estimate_in_order(
    database: Database, sizes_between: Callable[[int, int], Iterable[list[int]]], count: int, size: int
) -> Work[int]:
    """Cuts a sequence of `size` items into equal parts, and estimates the bytes of each part from a sample in
    its middle."""
    byte_count, parts = 0, min(count, _PLACES)
    for part in range(parts):
        start, stop = size * part // parts, size * (part + 1) // parts
        sampled = min(-(-count // parts), stop - start)
        first = (start + stop - sampled) // 2
        byte_count += yield from _estimate(
            database, sizes_between(first, first + sampled), sampled, stop - start
        )
    return byte_count


def _group_bytes(database: Database, header: Collection) -> Work[int]:
    """Returns the bytes of a stream's consumer groups. Groups and entries share a key prefix. The keys of
    entries continue with byte 0, so the scan starts at byte 1."""
    byte_count = 0
    for prefix in (header.members, header.order):
        for sizes in _row_sizes(database.pages(prefix + b"\1", layout.end_of(prefix))):
            byte_count += sum(sizes)
            yield from database.pace()
    return byte_count


@command("object|encoding", 3, "readonly", _KEY)
def encoding(database: Database, arguments: Arguments) -> Reply:
    record = database.find(arguments[0], is_brief=True)
    return None if record is None else _ENCODINGS[Kind(record[0][0])]


@command("object|refcount", 3, "readonly", _KEY)
def reference_count(database: Database, arguments: Arguments) -> Reply:
    return None if database.find(arguments[0], is_brief=True) is None else 1


@command("object|idletime", 3, "readonly", _KEY)
def idle_time(database: Database, arguments: Arguments) -> Reply:
    """Reads are not tracked, since each would become a write. With 0, no tool takes a key for abandoned."""
    return None if database.find(arguments[0], is_brief=True) is None else 0


@command("object|freq", 3, "readonly", _KEY)
def frequency(database: Database, arguments: Arguments) -> Reply:
    if database.find(arguments[0], is_brief=True) is None:
        return None
    raise CommandError("ERR OBJECT FREQ is not supported: this port does not track how often a key is used")
