"""Commands on streams. Consumer groups are not supported.

Each entry is an item of a `Tree`: its id in 16 bytes, then its fields and values in MessagePack. In this file
an id is one integer, with the milliseconds in the upper 64 bits and the sequence number in the lower. The
header's `first` and `last` hold the two halves of the last id that was added."""

import re
import struct
from typing import Final

from msgspec import Struct, msgpack

from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, integer
from kvstore.ports.redis.engine.database import Collection, Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Blocked, Outcome, Work
from kvstore.ports.redis.engine.pops import NEGATIVE_TIMEOUT
from kvstore.ports.redis.engine.replies import NULL_ARRAY, CommandError, Map, Reply
from kvstore.ports.redis.engine.table import Arguments, command, wrong_arity
from kvstore.ports.redis.engine.tree import Tree, tree_of

APPROXIMATE_STEP: Final = 100
"""Trimming with `~` removes a multiple of this many entries, or all. Redis stores 100 entries per node."""
APPROXIMATE_LIMIT: Final = 100 * APPROXIMATE_STEP
"""Trimming with `~` removes at most this many entries if the command has no LIMIT."""
_ID_BYTES: Final = 16
_SEQUENCE_MAX: Final = (1 << 64) - 1
_ID_MAX: Final = (1 << 128) - 1
_HALVES: Final = struct.Struct(">qq")
_ID_TEXT_BYTES_MAX: Final = 127
_ID: Final = re.compile(rb"\s*\+?([0-9]+)(?:-(?:\s*\+?([0-9]+)|(\*)))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"
_decode_fields: Final = msgpack.Decoder(list[bytes]).decode


class _Options(Struct):
    """The options of XADD and XTRIM."""

    length_max: int | None = None
    id_min: int | None = None
    is_approximate: bool = False
    limit: int | None = None
    may_create: bool = True

    @property
    def trims(self) -> bool:
        return self.length_max is not None or self.id_min is not None


# Writing


@command("xadd", -5, "write")
def xadd(database: Database, arguments: Arguments) -> Work[Reply]:
    options, rest = _options(arguments[1:], is_xadd=True)
    if len(rest) < 3 or len(rest) % 2 == 0:
        raise wrong_arity("xadd")
    wanted = None if rest[0] == b"*" else _parse_id(rest[0], may_be_partial=True)
    is_partial = rest[0].endswith(b"*")
    if wanted == 0 and not is_partial:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    header = database.collection(arguments[0], Kind.STREAM)
    if header is None and not options.may_create:
        return None
    header = header or database.create(arguments[0], Kind.STREAM)
    id_ = _next_id(_last_id(header), wanted, is_partial, database.records.wall_ms)
    header.first, header.last = _HALVES.unpack(id_.to_bytes(_ID_BYTES))
    tree = Tree(database, header)
    yield from tree.insert(tree.size, [id_.to_bytes(_ID_BYTES) + msgpack.encode(rest[1:])])
    _trim(tree, options)
    yield from tree.save()
    return _format_id(id_)


def _next_id(last: int, wanted: int | None, is_partial: bool, wall_ms: int) -> int:
    if last == _ID_MAX:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if wanted is None:
        return max(wall_ms << 64, last + 1)
    if is_partial and wanted >> 64 == (last + 1) >> 64:
        return last + 1
    if wanted <= last:
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    return wanted


@command("xtrim", -4, "write")
def xtrim(database: Database, arguments: Arguments) -> Work[Reply]:
    options, _ = _options(arguments[1:], is_xadd=False)
    tree = _find(database, arguments[0])
    if tree is None:
        return 0
    if removed := _trim(tree, options):
        yield from tree.save()
    return removed


def _trim(tree: Tree, options: _Options) -> int:
    count = 0
    if options.length_max is not None:
        count = max(tree.size - options.length_max, 0)
    elif options.id_min is not None:
        count = _rank(tree, options.id_min)
    if options.is_approximate:
        count = min(count, APPROXIMATE_LIMIT if options.limit is None else options.limit or count)
        if count < tree.size:
            count -= count % APPROXIMATE_STEP
    tree.replace(0, count)
    return count


def _options(words: Arguments, is_xadd: bool) -> tuple[_Options, Arguments]:
    """Returns the options and the arguments after them. For XADD, those begin with the entry's id."""
    options, at = _Options(), 0
    while at < len(words):
        option, left = words[at].lower(), len(words) - at - 1
        if option in (b"maxlen", b"minid") and left:
            if options.trims:
                raise CommandError(
                    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
                )
            if left >= 2 and words[at + 1] in (b"~", b"="):
                at += 1
                options.is_approximate = words[at] == b"~"
            at += 1
            if option == b"maxlen":
                options.length_max = _not_negative(words[at], "MAXLEN")
            else:
                options.id_min = _parse_id(words[at])
        elif option == b"limit" and left:
            at += 1
            options.limit = _not_negative(words[at], "LIMIT")
        elif not is_xadd:
            raise CommandError(SYNTAX_ERROR)
        elif option == b"nomkstream":
            options.may_create = False
        else:
            if option != b"*":
                _parse_id(option, may_be_partial=True)
            break
        at += 1
    if options.limit and not options.trims:
        raise CommandError("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
    if not is_xadd and not options.trims:
        raise CommandError("ERR syntax error, XTRIM must be called with a trimming strategy")
    if options.limit is not None and not options.is_approximate:
        raise CommandError("ERR syntax error, LIMIT cannot be used without the special ~ option")
    return options, words[at:]


def _not_negative(word: bytes, option: str) -> int:
    if (number := integer(word)) < 0:
        raise CommandError(f"ERR The {option} argument must be >= 0.")
    return number


@command("xdel", -3, "write")
def xdel(database: Database, arguments: Arguments) -> Work[Reply]:
    tree = _find(database, arguments[0])
    if tree is None:
        return 0
    size = tree.size
    for word in arguments[1:]:
        if (position := tree.find(_parse_id(word).to_bytes(_ID_BYTES))) is not None:
            tree.replace(position, position + 1)
        yield from database.pace(2)
    if tree.size < size:
        yield from tree.save()
    return size - tree.size


# Reading


@command("xlen", 2, "readonly")
def xlen(database: Database, arguments: Arguments) -> Reply:
    header = database.collection(arguments[0], Kind.STREAM)
    return 0 if header is None else header.size


@command("xrange", -4, "readonly")
def xrange(database: Database, arguments: Arguments) -> Work[Reply]:
    return _range(database, arguments, reverse=False)


@command("xrevrange", -4, "readonly")
def xrevrange(database: Database, arguments: Arguments) -> Work[Reply]:
    name, high, low, *options = arguments
    return _range(database, [name, low, high, *options], reverse=True)


def _range(database: Database, arguments: Arguments, reverse: bool) -> Work[Reply]:
    low, high = _bound(arguments[1], is_end=False), _bound(arguments[2], is_end=True)
    count_max = None
    for at in range(3, len(arguments), 2):
        if arguments[at].lower() != b"count" or at + 1 == len(arguments):
            raise CommandError(SYNTAX_ERROR)
        count_max = max(integer(arguments[at + 1]), 0)
    tree = _find(database, arguments[0])
    if tree is None:
        return []
    if count_max == 0:
        return NULL_ARRAY
    return (yield from _entries(tree, low, high, count_max, reverse))


def _bound(word: bytes, is_end: bool) -> int:
    if word in (b"-", b"+"):
        return 0 if word == b"-" else _ID_MAX
    id_ = _parse_id(word.removeprefix(b"("), _SEQUENCE_MAX if is_end else 0)
    if word.startswith(b"("):
        id_ += -1 if is_end else 1
        if not 0 <= id_ <= _ID_MAX:
            raise CommandError(f"ERR invalid {'end' if is_end else 'start'} ID for the interval")
    return id_


def _xread_keys(words: Arguments) -> Arguments:
    at = next((at for at in range(1, len(words), 2) if words[at].lower() == b"streams"), len(words)) + 1
    return words[at : at + (len(words) - at) // 2]


@command("xread", -4, "readonly blocking", _xread_keys)
def xread(database: Database, arguments: Arguments) -> Work[Outcome]:
    count_max, timeout_ms, at = _xread_options(arguments, database.is_in_script)
    middle = (at + len(arguments)) // 2
    names, seen_ids = arguments[at:middle], []
    for name, word in zip(names, arguments[middle:], strict=True):
        seen_ids.append(_last_seen_id(database.collection(name, Kind.STREAM), word))
        yield from database.pace()
    found: list[Reply] = []
    for name, seen in zip(names, seen_ids, strict=True):
        header = database.collection(name, Kind.STREAM)
        if header is not None and seen < _last_id(header):
            entries = yield from _entries(Tree(database, header), seen + 1, _ID_MAX, count_max, False)
            found += (header.name, entries) if entries else ()
        yield from database.pace(1)
    if found:
        return (
            Map(found) if database.protocol == 3 else [found[at : at + 2] for at in range(0, len(found), 2)]
        )
    if timeout_ms is None:
        return NULL_ARRAY
    # Replace `$` by the current last id. Otherwise each retry would skip the entries that it waits for.
    ids = [_format_id(seen) for seen in seen_ids]
    return Blocked(names, timeout_ms, command=[b"xread", *arguments[:middle], *ids])


def _xread_options(arguments: Arguments, is_in_script: bool) -> tuple[int | None, int | None, int]:
    """Returns the values of COUNT and BLOCK, and the position of the first key."""
    count_max = timeout_ms = None
    for at in range(0, len(arguments), 2):
        option, left = arguments[at].lower(), len(arguments) - at - 1
        if option == b"block" and left:
            if is_in_script:
                raise CommandError("ERR xread command is not allowed with BLOCK option from scripts")
            timeout_ms = integer(arguments[at + 1], "ERR timeout is not an integer or out of range")
            if timeout_ms < 0:
                raise CommandError(NEGATIVE_TIMEOUT)
        elif option == b"count" and left:
            count_max = max(integer(arguments[at + 1]), 0) or None
        elif option == b"streams" and left:
            if left % 2:
                raise CommandError(
                    "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be "
                    "specified."
                )
            return count_max, timeout_ms, at + 1
        elif option == b"noack" or (option == b"group" and left >= 2):
            raise CommandError(
                b"ERR The %b option is only supported by XREADGROUP. You called XREAD instead."
                % option.upper()
            )
        else:
            break
    raise CommandError(SYNTAX_ERROR)


def _last_seen_id(header: Collection | None, word: bytes) -> int:
    if word == b">":
        raise CommandError(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> "
            "option."
        )
    if word == b"$":
        return 0 if header is None else _last_id(header)
    return _parse_id(word)


def _entries(tree: Tree, low: int, high: int, count_max: int | None, reverse: bool) -> Work[list[Reply]]:
    start, stop = _rank(tree, low), _rank(tree, high + 1)
    if count_max is not None and count_max < stop - start:
        start, stop = (stop - count_max, stop) if reverse else (start, start + count_max)
    entries: list[Reply] = []
    for item in (yield from tree.read(start, stop, reverse)):
        fields = _decode_fields(item[_ID_BYTES:])
        entries.append((_format_id(int.from_bytes(item[:_ID_BYTES])), fields))
        yield from tree.database.pace(1 + len(fields) // 64)
    return entries


# Entry ids


def _parse_id(word: bytes, sequence: int = 0, may_be_partial: bool = False) -> int:
    """Parses `ms-sequence`. The argument `sequence` is used if that part is missing or `*`."""
    match = _ID.fullmatch(word) if len(word) <= _ID_TEXT_BYTES_MAX else None
    if match is None or (match[3] and not may_be_partial):
        raise CommandError(_INVALID_ID)
    ms, sequence = int(match[1]), int(match[2] or sequence)
    if max(ms, sequence) > _SEQUENCE_MAX:
        raise CommandError(_INVALID_ID)
    return ms << 64 | sequence


def _format_id(id_: int) -> bytes:
    return b"%d-%d" % (id_ >> 64, id_ & _SEQUENCE_MAX)


def _last_id(header: Collection) -> int:
    return int.from_bytes(_HALVES.pack(header.first, header.last))


def _rank(tree: Tree, id_: int) -> int:
    return tree.size if id_ > _ID_MAX else tree.rank(id_.to_bytes(_ID_BYTES))


def _find(database: Database, name: bytes) -> Tree | None:
    return tree_of(database, name, Kind.STREAM)
