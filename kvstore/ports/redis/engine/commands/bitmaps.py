"""Commands on the bits of a string. Bit 0 is the highest bit of the first byte.

A string is one record, so changing one bit writes all of it."""

import operator
import re
from collections.abc import Callable
from itertools import zip_longest
from typing import Final, NamedTuple

from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, integer, integer_between
from kvstore.ports.redis.engine.database import UNIT_BYTES, Database
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Reply
from kvstore.ports.redis.engine.table import Arguments, command

_PIECE_BYTES: Final = 16 * UNIT_BYTES
"""A long string is converted to integers in pieces of this size, with pauses between them."""
_PIECE_WORK: Final = 32
_LAST_REDIS_OFFSET: Final = (1 << 32) - 1
_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BAD_TYPE: Final = (
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
)
_TYPE: Final = re.compile(rb"[iu][1-9][0-9]?")
_ARGUMENT_COUNTS: Final = {b"get": 2, b"set": 3, b"incrby": 3, b"overflow": 1}
_OPERATORS: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"and": operator.and_,
    b"or": operator.or_,
    b"xor": operator.xor,
    b"not": operator.or_,
}
"""The operator with which each BITOP operation combines its source strings. NOT has a single source, which
`or_` leaves unchanged; the result is inverted afterwards."""


@command("getbit", 3, "readonly")
def getbit(database: Database, arguments: Arguments) -> Reply:
    offset = _offset(arguments[1])
    return _read(_string(database, arguments[0]), offset, 1)


@command("setbit", 4, "write")
def setbit(database: Database, arguments: Arguments) -> Work[Reply]:
    offset = _offset(arguments[1])
    bit = integer_between(arguments[2], 0, 1, "ERR bit is not an integer or out of range")
    replies = yield from _run_fields(database, arguments[0], [_Field(b"set", offset, 1, False, bit, b"wrap")])
    return replies[0]


@command("bitcount", -2, "readonly")
def bitcount(database: Database, arguments: Arguments) -> Work[Reply]:
    record = database.string(arguments[0])
    if record is None:
        return 0
    if len(arguments) not in (1, 3, 4):
        raise CommandError(SYNTAX_ERROR)
    first, last = map(integer, arguments[1:3]) if len(arguments) > 1 else (0, -1)
    if last < first < 0:
        return 0
    count = 0
    for offset, width in _pieces(_span(record[0], first, last, _unit(arguments[3:]))):
        count += _read(record[0], offset, width).bit_count()
        yield from database.pace(width * _PIECE_WORK // (8 * _PIECE_BYTES))
    return count


@command("bitpos", -3, "readonly")
def bitpos(database: Database, arguments: Arguments) -> Work[Reply]:
    bit, bounds = integer(arguments[1]), arguments[2:]
    if bit not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    record = database.string(arguments[0])
    if record is None:
        return -bit
    if len(bounds) > 3:
        raise CommandError(SYNTAX_ERROR)
    first, unit, has_end = integer(bounds[0]) if bounds else 0, _unit(bounds[2:]), len(bounds) > 1
    span = _span(record[0], first, integer(bounds[1]) if has_end else -1, unit)
    for offset, width in _pieces(span):
        if found := _read(record[0], offset, width) ^ (0 if bit else (1 << width) - 1):
            return offset + width - found.bit_length()
        yield from database.pace(_PIECE_WORK)
    # If BITPOS is given no end, the string counts as followed by zero bits.
    return -1 if bit or has_end or not span else span.stop


@command("bitop", -4, "write", (2, -1, 1))
def bitop(database: Database, arguments: Arguments) -> Work[Reply]:
    operation, target, sources = arguments[0].lower(), arguments[1], arguments[2:]
    if operation not in _OPERATORS:
        raise CommandError(SYNTAX_ERROR)
    if operation == b"not" and len(sources) > 1:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    # The numbers are little-endian, so a shorter string counts as padded with zeros.
    numbers: list[int] = []
    length = 0
    for turn, name in enumerate(sources):
        value = _string(database, name)
        length = max(length, len(value))
        combine = _OPERATORS[operation] if turn else operator.or_
        earlier, numbers = numbers, []
        for at, number in zip_longest(range(0, length, _PIECE_BYTES), earlier, fillvalue=0):
            piece = value[at : at + _PIECE_BYTES]
            numbers.append(combine(number, int.from_bytes(piece, "little")))
            yield from database.pace(1 + min(length, _PIECE_BYTES) * _PIECE_WORK // _PIECE_BYTES)
        yield from database.pace()
    pieces = []
    for at, number in zip(range(0, length, _PIECE_BYTES), numbers, strict=True):
        size = min(length - at, _PIECE_BYTES)
        inverted = (1 << 8 * size) - 1 if operation == b"not" else 0
        pieces.append((number ^ inverted).to_bytes(size, "little"))
        yield from database.pace(size * _PIECE_WORK // _PIECE_BYTES)
    if not length:
        database.remove(target)
        return 0
    if old := database.find(target, is_brief=True):
        database.replace(target, old[0])
    database.store_string(target, b"".join(pieces), None)
    return length


def _string(database: Database, name: bytes) -> bytes:
    return (database.string(name) or (b"", None))[0]


def _offset(word: bytes, unit: int = 1) -> int:
    return unit * integer_between(word, 0, _LAST_REDIS_OFFSET // unit, _BAD_OFFSET)


def _unit(words: Arguments) -> int:
    """Returns the number of bits in the unit of a range, which is BYTE unless `words` say BIT."""
    if words and words[0].lower() not in (b"bit", b"byte"):
        raise CommandError(SYNTAX_ERROR)
    return 1 if words and words[0].lower() == b"bit" else 8


def _span(value: bytes, first: int, last: int, unit: int) -> range:
    """Converts inclusive indexes, where -1 is the last unit of the string, to the offsets of their bits."""
    size = 8 * len(value) // unit
    first, last = (max(index + size, 0) if index < 0 else index for index in (first, last))
    return range(first * unit, min(last + 1, size) * unit)


def _pieces(span: range) -> list[tuple[int, int]]:
    """Cuts a range of bits into pieces, each with its offset and width."""
    return [(offset, min(span.stop - offset, 8 * _PIECE_BYTES)) for offset in span[:: 8 * _PIECE_BYTES]]


def _read(value: bytes | bytearray, offset: int, width: int) -> int:
    """Returns `width` bits as an unsigned number. Bits beyond the end of the string are zero."""
    start, stop = offset // 8, (offset + width + 7) // 8
    number = int.from_bytes(value[start:stop].ljust(stop - start, b"\0"))
    return number >> (8 * stop - offset - width) & (1 << width) - 1


def _flip(value: bytearray, offset: int, width: int, bits: int) -> None:
    """Inverts those of the `width` bits at `offset` that are set in `bits`."""
    start, stop = offset // 8, (offset + width + 7) // 8
    number = int.from_bytes(value[start:stop]) ^ bits << (8 * stop - offset - width)
    value[start:stop] = number.to_bytes(stop - start)


class _Field(NamedTuple):
    """One GET, SET or INCRBY of BITFIELD."""

    action: bytes
    offset: int
    width: int
    is_signed: bool
    operand: int
    overflow: bytes

    @property
    def least(self) -> int:
        return -1 << self.width - 1 if self.is_signed else 0

    def wrapped(self, number: int) -> int:
        return (number - self.least) % (1 << self.width) + self.least

    def new_number(self, old: int) -> int | None:
        """Returns the number that SET or INCRBY stores, or None on an overflow under OVERFLOW FAIL."""
        if self.action == b"incrby":
            number = old + self.operand
        else:
            # For an unsigned field, Redis takes a negative number as a very large one.
            number = self.operand if self.is_signed else self.operand % (1 << 64)
        if self.overflow == b"sat":
            return max(self.least, min(number, self.wrapped(self.least - 1)))
        return None if self.overflow == b"fail" and self.wrapped(number) != number else self.wrapped(number)


@command("bitfield", -2, "write")
def bitfield(database: Database, arguments: Arguments) -> Work[Reply]:
    fields = yield from _parse_fields(database, arguments)
    return (yield from _run_fields(database, arguments[0], fields))


@command("bitfield_ro", -2, "readonly")
def bitfield_ro(database: Database, arguments: Arguments) -> Work[Reply]:
    fields = yield from _parse_fields(database, arguments)
    if any(field.action != b"get" for field in fields):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return (yield from _run_fields(database, arguments[0], fields))


def _parse_fields(database: Database, arguments: Arguments) -> Work[list[_Field]]:
    fields, overflow, at = [], b"wrap", 1
    while at < len(arguments):
        action = arguments[at].lower()
        count = _ARGUMENT_COUNTS.get(action)
        if count is None or at + count >= len(arguments):
            raise CommandError(SYNTAX_ERROR)
        words, at = arguments[at + 1 : at + 1 + count], at + 1 + count
        yield from database.pace(1)
        if action == b"overflow":
            if (overflow := words[0].lower()) not in (b"wrap", b"sat", b"fail"):
                raise CommandError("ERR Invalid OVERFLOW type specified")
            continue
        is_signed = words[0].startswith(b"i")
        if not _TYPE.fullmatch(words[0]) or (width := int(words[0][1:])) > 63 + is_signed:
            raise CommandError(_BAD_TYPE)
        offset = _offset(words[1][1:], width) if words[1].startswith(b"#") else _offset(words[1])
        operand = 0 if action == b"get" else integer(words[2])
        fields.append(_Field(action, offset, width, is_signed, operand, overflow))
    return fields


def _run_fields(database: Database, name: bytes, fields: list[_Field]) -> Work[list[int | None]]:
    old_value, deadline_ms = database.string(name) or (b"", None)
    # As in Redis, the string grows even for a write that then fails.
    bits = max((field.offset + field.width for field in fields if field.action != b"get"), default=0)
    length = (bits + 7) // 8
    database.check_record(length)
    value = bytearray(old_value.ljust(length, b"\0"))
    replies: list[int | None] = []
    for field in fields:
        old = field.wrapped(_read(value, field.offset, field.width))
        new = old if field.action == b"get" else field.new_number(old)
        if new is not None and new != old:
            _flip(value, field.offset, field.width, (old ^ new) % (1 << field.width))
        replies.append(old if field.action == b"set" and new is not None else new)
        yield from database.pace(1)
    if value != old_value:
        database.store_string(name, bytes(value), deadline_ms)
    return replies
