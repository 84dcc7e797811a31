"""How each type of key is read from the source as a series of elements, and written again.

An element is a tuple of words: a value, a member, a field with its value, or a score with its member. An
element of a stream is a whole command without its key."""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain, groupby
from typing import Any, NamedTuple

from kvstore import phrases
from kvstore.cli.keys.redis_copy.connection import OVERSIZED, Error, Words, fields_of
from kvstore.cli.keys.redis_copy.source import Readable

type Element = tuple[bytes, ...]

ELEMENTS_AT_ONCE = 1000
BYTES_AT_ONCE = 1 << 20
ABSENT = -2
"""The reply of PTTL for a key that does not exist."""
_GUESSED_ELEMENT_BYTES = 256
_WORD_BYTES = 32
"""The overhead of each argument in a write, in addition to its length."""
_LAST_ID = (1 << 128) - 1


class Key(NamedTuple):
    name: bytes
    kind: bytes


class Content(NamedTuple):
    elements: list[Element]
    ttl_ms: int


class Kind(NamedTuple):
    """The commands for one type."""

    length: bytes
    whole: Words
    """The command that reads all elements, and its arguments behind the key."""
    write: bytes


KINDS = {
    b"string": Kind(b"STRLEN", [b"GET"], b"SET"),
    b"hash": Kind(b"HLEN", [b"HGETALL"], b"HSET"),
    b"set": Kind(b"SCARD", [b"SMEMBERS"], b"SADD"),
    b"list": Kind(b"LLEN", [b"LRANGE", b"0", b"-1"], b"RPUSH"),
    b"zset": Kind(b"ZCARD", [b"ZRANGE", b"0", b"-1", b"WITHSCORES"], b"ZADD"),
}
"""The commands for each type of key. Streams are missing, because no single command reads or writes one."""


class Changed(Exception):
    """The key has changed while it was read."""


class LeftOut(Exception):
    """The key cannot be copied. The argument is the reason."""


def sort_by_size(source: Readable, names: list[bytes]) -> tuple[Iterator[list[Key]], list[bytes]]:
    """Returns the small keys in batches for `read_whole`, and the names of the others."""
    kinds = source.exchange([[b"TYPE", name] for name in names])
    keys = [key for key in map(Key, names, kinds, strict=False) if key.kind in KINDS]
    lengths = source.exchange([[KINDS[key.kind].length, key.name] for key in keys])
    small = {}
    for key, length in zip(keys, lengths, strict=True):
        is_string = key.kind == b"string"
        if isinstance(length, int) and length <= (BYTES_AT_ONCE if is_string else ELEMENTS_AT_ONCE):
            small[key.name] = key, length if is_string else length * _GUESSED_ELEMENT_BYTES
    return _batches(small.values(), BYTES_AT_ONCE), [name for name in names if name not in small]


def read_whole(source: Readable, keys: list[Key]) -> dict[Key, Content]:
    """Reads the keys in one pipeline. It skips those that are gone, too large, or of another type."""
    reads: list[Words] = []
    for name, kind in keys:
        verb, *arguments = KINDS[kind].whole
        reads += [verb, name, *arguments], [b"PTTL", name]
    replies = source.exchange(reads)
    contents = {}
    for key, reply, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
        if isinstance(reply, Error) or isinstance(ttl_ms, Error) or ttl_ms == ABSENT:
            continue
        if found := of_reply(key.kind, reply):
            contents[key] = Content(found, ttl_ms)
    return contents


def pieces(found: Iterable[Element], bytes_max: int = BYTES_AT_ONCE) -> Iterator[list[Element]]:
    return _batches(((each, sum(map(len, each)) + _WORD_BYTES * len(each)) for each in found), bytes_max)


def _batches[Item](sized: Iterable[tuple[Item, int]], bytes_max: int) -> Iterator[list[Item]]:
    """Groups items into batches of at most `bytes_max`. A larger item is a batch by itself."""
    batch, batch_bytes = list[Item](), 0
    for item, size in sized:
        if batch and (len(batch) == ELEMENTS_AT_ONCE or batch_bytes + size > bytes_max):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += size
    if batch:
        yield batch


def of_reply(kind: bytes, reply: Any) -> list[Element]:
    """Splits a reply into elements. Scores are kept as text, so that no digit is lost."""
    if kind == b"string":
        return [] if reply is None else [(reply,)]
    if kind == b"hash":
        return list(zip(reply[::2], reply[1::2], strict=True))
    if kind == b"zset":
        return list(zip(reply[1::2], reply[::2], strict=True))
    return list(zip(reply))


def writes(kind: bytes, name: bytes, elements: Sequence[Element]) -> list[Words]:
    """Returns the commands that add the elements to the key `name`."""
    if kind == b"stream":
        return [[*command.split(), name, *arguments] for command, *arguments in elements]
    return [[KINDS[kind].write, name, *chain.from_iterable(elements)]]


def fingerprint(kind: bytes, index: int, element: Element) -> int:
    """Hashes one element, such that two readings of a key are equal if the sums of their hashes are. It
    ignores what can differ although the key has not changed: the order (except in a list), the way that a
    score is written, the idle time at the end of an XCLAIM, and the highest deleted id at the end of an
    XSETID, which Redis 6 lacks."""
    if kind == b"stream" and element[0] in (b"XCLAIM", b"XSETID"):
        element = element[:-1]
    elif kind == b"zset":
        element = b"%r" % (float(element[0]) or 0.0), element[1]
    # Hash a second time, as bytes. A tuple's hash is almost linear in its items, so a sum would miss two
    # swapped values.
    return hash(b"%d" % hash((index if kind == b"list" else 0, element)))


def reader(source: Readable, kind: bytes, name: bytes) -> Callable[[], Iterator[Element]]:
    """Returns a function that yields the elements of a key of any size, or raises Changed or LeftOut.
    For a stream, each call of that function stops at the same entry as the first call, so that entries
    appended meanwhile do not count as a change."""
    if kind == b"stream":
        first_facts = cache(lambda: fields_of(ask(source, b"XINFO", b"STREAM", name)))
        return partial(_stream, source, name, first_facts)
    if kind == b"string":
        return lambda: iter(of_reply(kind, ask(source, b"GET", name)))
    if kind in (b"hash", b"set"):
        return partial(_scanned, source, kind, name)
    if kind in KINDS:
        return partial(_ranked, source, kind, name)
    raise LeftOut(f"its type {kind.decode(errors='replace')!r} belongs to a module")


def ask(source: Readable, *words: bytes) -> Any:
    return _checked(source.exchange([words])[0])


def _checked(reply: Any) -> Any:
    if not isinstance(reply, Error):
        return reply
    if reply.code in ("WRONGTYPE", "NOGROUP") or reply.text == "ERR no such key":
        raise Changed
    raise LeftOut(reply.text if _is_too_large(reply) else f"reading it fails: {reply.text}")


def _is_too_large(reply: Any) -> bool:
    return isinstance(reply, Error) and (
        reply == OVERSIZED or phrases.kind_of(reply.text) == "reply_too_large"
    )


class _Pages:
    """Asks for pages of up to `count_max` elements. They start small and shrink if the elements are large,
    because the source builds each reply in its memory."""

    def __init__(self, source: Readable, count_max: int = ELEMENTS_AT_ONCE) -> None:
        self._source = source
        self._count_max = count_max
        self._count = min(16, count_max)

    def next(self, command: Callable[[Any, int], Words], position: Any) -> Any:
        while _is_too_large(reply := self._source.exchange([command(position, self._count)])[0]):
            if self._count == 1:
                break
            self._count = self._count_max = max(1, self._count // 4)
        self._count = min(2 * self._count, self._count_max)
        return _checked(reply)


def _scanned(source: Readable, kind: bytes, name: bytes) -> Iterator[Element]:
    def command(cursor: bytes, count: int) -> Words:
        return [b"HSCAN" if kind == b"hash" else b"SSCAN", name, cursor, b"COUNT", b"%d" % count]

    pages, cursor = _Pages(source), None
    while cursor != b"0":
        cursor, page = pages.next(command, cursor or b"0")
        yield from of_reply(kind, page)


def _ranked(source: Readable, kind: bytes, name: bytes) -> Iterator[Element]:
    def command(start: int, count: int) -> Words:
        verb, _, _, *options = KINDS[kind].whole
        return [verb, name, b"%d" % start, b"%d" % (start + count - 1), *options]

    pages, start = _Pages(source), 0
    while page := of_reply(kind, pages.next(command, start)):
        yield from page
        start += len(page)


# Streams


def _stream(source: Readable, name: bytes, first_facts: Callable[[], dict[bytes, Any]]) -> Iterator[Element]:
    """Yields the commands that rebuild a stream. Redis 6 does not report the counts of added and read entries
    or the highest deleted id, so those get defaults."""
    # Read the consumer groups before the stream's `last_id`. Otherwise a group could refer to a newer entry,
    # which is not copied.
    groups = [fields_of(each) for each in ask(source, b"XINFO", b"GROUPS", name)]
    facts = first_facts()
    length, last_id = facts[b"length"], facts[b"last-generated-id"]
    for group in groups:
        yield b"XGROUP CREATE", group[b"name"], group[b"last-delivered-id"], b"MKSTREAM"
        for consumer in ask(source, b"XINFO", b"CONSUMERS", name, group[b"name"]):
            yield b"XGROUP CREATECONSUMER", group[b"name"], fields_of(consumer)[b"name"]
    claiming = [group[b"name"] for group in groups if group[b"pending"]]
    yield from _entries_and_claims(source, name, claiming, length, last_id)
    if not length and not groups:
        yield b"XADD", b"MAXLEN", b"0", b"0-1", b"", b""
    added_count = facts.get(b"entries-added", length)
    deleted_id = facts.get(b"max-deleted-entry-id", b"0-0")
    # Send XSETID only if it is needed, because Redis 6 refuses these options.
    is_plain = length and not groups and facts[b"last-entry"][0] == last_id
    if not is_plain or added_count != length or deleted_id != b"0-0":
        yield b"XSETID", last_id, b"ENTRIESADDED", b"%d" % added_count, b"MAXDELETEDID", deleted_id
    # Set each group's count of read entries last, because Redis 8 caps that count at the number of entries
    # added to the stream so far.
    for group in groups:
        if (read_count := group.get(b"entries-read")) is not None:
            yield (
                b"XGROUP SETID",
                group[b"name"],
                group[b"last-delivered-id"],
                b"ENTRIESREAD",
                b"%d" % read_count,
            )


def _entries_and_claims(
    source: Readable, name: bytes, groups: list[bytes], length: int, last_id: bytes
) -> Iterator[Element]:
    """Yields the commands that add a stream's entries and make them pending in their groups. An entry can be
    pending although it was deleted, but XCLAIM accepts only an existing entry. So such an entry is added,
    claimed and removed again."""

    def entries() -> Iterator[tuple[int, Element]]:
        rows = _rows(_Pages(source), lambda start, count: [b"XRANGE", name, start, last_id, b"COUNT", count])
        left = length
        for number, (id_, fields) in rows:
            left -= 1
            yield number, (b"XADD", id_, *fields)
        if left:
            raise Changed

    def claims(group: bytes) -> Iterator[tuple[int, Element]]:
        pages = _Pages(source, max(1, ELEMENTS_AT_ONCE // len(groups)))
        rows = _rows(pages, lambda start, count: [b"XPENDING", name, group, start, b"+", count])
        for number, (id_, consumer, idle_ms, deliveries) in rows:
            if number > _number_of(last_id):
                raise Changed
            options = b"FORCE", b"JUSTID", b"RETRYCOUNT", b"%d" % deliveries, b"IDLE", b"%d" % idle_ms
            yield number, (b"XCLAIM", group, consumer, b"0", id_, *options)

    is_empty = True
    merged = heapq.merge(entries(), *map(claims, groups), key=lambda row: row[0])
    for _, rows in groupby(merged, key=lambda row: row[0]):
        commands = [command for _, command in rows]
        if commands[0][0] == b"XADD":
            is_empty = False
            yield from commands
        else:
            id_ = commands[0][4]
            yield b"XADD", id_, b"", b""
            yield from commands
            # Remove the entry with XTRIM where possible, because XDEL would raise the stream's highest
            # deleted id.
            yield (b"XTRIM", b"MAXLEN", b"0") if is_empty else (b"XDEL", id_)


def _rows(pages: _Pages, command: Callable[[bytes, bytes], Words]) -> Iterator[tuple[int, Any]]:
    """Yields rows that begin with an entry's id, each with that id as one number."""

    def page_from(start: int, count: int) -> Words:
        return command(b"%d-%d" % divmod(start, 1 << 64), b"%d" % count)

    number = -1
    while number < _LAST_ID and (page := pages.next(page_from, number + 1)):
        for row in page:
            number = _number_of(row[0])
            yield number, row


def _number_of(id_: bytes) -> int:
    ms, sequence = id_.split(b"-")
    return int(ms) << 64 | int(sequence)
