"""SORT and SORT_RO.

The keys that BY and GET name are read like any other, with expiry and conflict checks. They need no
permission of their own: a permission covers a whole database, except in database 16, which refuses these
commands."""

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from msgspec import Struct

from kvstore.ports.redis.engine import ordering
from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, check_option_count, double, integer
from kvstore.ports.redis.engine.commands.hashes import hget
from kvstore.ports.redis.engine.commands.sets import Members
from kvstore.ports.redis.engine.database import WRONG_TYPE, Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Reply, TooLarge
from kvstore.ports.redis.engine.scores import SCORE_BYTES
from kvstore.ports.redis.engine.table import Arguments, command
from kvstore.ports.redis.engine.tree import Tree

SORTED_BYTES_MAX: Final = 32 << 20
"""The memory limit of one SORT. Each element, and each GET for it, counts `_ELEMENT_BYTES` extra."""
_ELEMENT_BYTES: Final = 160
_NOT_A_NUMBER: Final = "ERR One or more scores can't be converted into double"


class _Options(Struct):
    gets: list[bytes] = []
    by: bytes | None = None
    target: bytes | None = None
    offset: int = 0
    count_max: int = -1
    is_sorted: bool = True
    is_alpha: bool = False
    is_descending: bool = False


def _keys(words: Arguments) -> Arguments:
    try:
        target = _parse_options(words[2:], may_store=True).target
    except CommandError:
        target = None
    return words[1:2] if target is None else [words[1], target]


@command("sort", -2, "write", _keys)
def sort(database: Database, arguments: Arguments, may_store: bool = True) -> Work[Reply]:
    options = _parse_options(arguments[1:], may_store=may_store)
    values: list[bytes | None] = []
    size_bytes = 0
    for element in (yield from _chosen_elements(database, arguments[0], options)):
        for pattern in options.gets or [b"#"]:
            values.append(value := _look_up(database, pattern, element))
            if options.target is None:
                database.count_reply(len(value or b""))
            else:
                size_bytes += 2 + len(value or b"")
                database.check_write(size_bytes)
            yield from database.pace(1)
    if options.target is None:
        return values
    database.remove(options.target)
    if values:
        tree = Tree(database, database.create(options.target, Kind.LIST))
        yield from tree.insert(0, [value or b"" for value in values])
        yield from tree.save()
    return len(values)


@command("sort_ro", -2, "readonly")
def sort_ro(database: Database, arguments: Arguments) -> Work[Reply]:
    return sort(database, arguments, may_store=False)


def _parse_options(words: Arguments, *, may_store: bool) -> _Options:
    check_option_count(words)
    options, at = _Options(), 0
    while at < len(words):
        match words[at].lower(), *words[at + 1 : at + 3]:
            case (b"asc" | b"desc") as order, *_:
                options.is_descending, at = order == b"desc", at + 1
            case b"alpha", *_:
                options.is_alpha, at = True, at + 1
            case b"limit", offset, count:
                options.offset, options.count_max, at = max(integer(offset), 0), integer(count), at + 3
            case b"store", target, *_ if may_store:
                options.target, at = target, at + 2
            case b"by", pattern, *_:
                options.by, at = pattern, at + 2
                options.is_sorted &= b"*" in pattern
            case b"get", pattern, *_:
                options.gets.append(pattern)
                at += 2
            case _:
                raise CommandError(SYNTAX_ERROR)
    return options


def _chosen_elements(database: Database, name: bytes, options: _Options) -> Work[list[bytes]]:
    """Returns the elements within LIMIT, in their final order."""
    record = database.find(name)
    if record is None:
        return []
    kind = Kind(record[0][0])
    if kind not in (Kind.LIST, Kind.SET, Kind.ZSET):
        raise CommandError(WRONG_TYPE)
    header = database.open(name, kind)
    if kind == Kind.SET and not options.is_sorted and (options.target is not None or database.is_in_script):
        # Redis sorts a set here even with BY nosort, so the result does not depend on its inner order.
        options.is_sorted, options.is_alpha, options.by = True, True, None
    everything = range(header.size)
    chosen = everything[options.offset :][: None if options.count_max < 0 else options.count_max]
    is_reversed = options.is_descending and not options.is_sorted and kind != Kind.SET
    if is_reversed:
        chosen = range(header.size - chosen.stop, header.size - chosen.start)
    read = everything if options.is_sorted else chosen
    size_bytes = (len(read) + len(chosen) * len(options.gets)) * _ELEMENT_BYTES
    weighed: list[tuple[object, bytes]] = []
    for element in _elements(database, header, read):
        weight = None
        if options.is_sorted:
            weight = element if options.by is None else _look_up(database, options.by, element)
        size_bytes += len(element) + (len(weight) if weight and options.by and options.is_alpha else 0)
        if size_bytes > SORTED_BYTES_MAX:
            raise TooLarge(f"ERR SORT needs at least {size_bytes} bytes, and the limit is {SORTED_BYTES_MAX}")
        key = (weight is not None, weight or b"") if options.is_alpha else (_number(weight), element)
        weighed.append((key, element))
        yield from database.pace(1)
    if options.is_sorted:
        weighed = yield from ordering.sort(database, weighed, itemgetter(0), reverse=options.is_descending)
        weighed = weighed[chosen.start : chosen.stop]
    return list(map(itemgetter(1), reversed(weighed) if is_reversed else weighed))


def _elements(database: Database, header: Collection, positions: range) -> Iterator[bytes]:
    if header.kind == Kind.SET:
        members = Members(database, header.name)
        if len(positions) < header.size:
            return map(members.at, positions)
        return (member for page in members.pages() for member in page)
    skipped = SCORE_BYTES if header.kind == Kind.ZSET else 0
    runs = Tree(database, header).runs(positions.start, positions.stop)
    return (item[skipped:] for _, run in runs for item in run)


def _number(weight: bytes | None) -> float:
    """Parses a sort weight. As in Redis, it may be missing or empty, start with spaces, or end at a NUL."""
    text = (weight or b"").partition(b"\0")[0]
    return double(text.lstrip(), _NOT_A_NUMBER) if text else 0.0


def _look_up(database: Database, pattern: bytes, element: bytes) -> bytes | None:
    """Reads the string `prefix*suffix` or the field `prefix*suffix->field`, where `*` is replaced by
    `element`."""
    if pattern == b"#":
        return element
    database.work += (len(pattern) + len(element)) // 1024
    prefix, star, rest = pattern.partition(b"*")
    suffix, _, field = rest.partition(b"->")
    name = prefix + element + (suffix if field else rest)
    record = database.find(name) if star else None
    if record is None or record[0][0] != (Kind.HASH if field else Kind.STRING):
        return None
    return hget(database, (name, field)) if field else record[0][1:]
