"""Refuses a body with too many values before it is decoded.

A value may take one byte in a body and over a hundred in memory. msgspec builds all that is under a field
of type `Any`, and in JSON a whole list before it checks its length. So types alone do not bound the memory.

Each item of a list and each member of an object counts as one value, and each list or object adds two. A
member takes twice the memory of an item, so the members beyond a few for each list or object count twice.
Then no value takes more than about 160 bytes.
"""

from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from kvstore.errors import TooLarge

VALUES_MAX: Final = 120_000
BYTES_PER_VALUE: Final = 48
"""For every 48 bytes of its size, a body may have one value more than `values_max`."""
VALUES_PER_OPERATION: Final = 12
"""A put with all its fields has 14 values. Its size earns it the other two, by `BYTES_PER_VALUE`."""
SMALL_BYTES: Final = 96 << 10
"""A body up to this size takes under 16 MiB whatever it holds, so its values are not counted."""

_OBJECT_VALUES: Final = 2
_PIECE_BYTES: Final = 1 << 16
_NOT_STRUCTURE: Final = bytes(set(range(256)) - set(b'"[{,:'))


class ValueLimits(NamedTuple):
    values_max: int = VALUES_MAX
    objects_max: int | None = None
    """The setting `body_objects_max`, for the routes that it applies to."""
    few_members: int = 11
    """This many members for each list or object count as one value each, and further members as two. The
    default is the number of fields of the largest operation."""


@cache
def limits_for(ops_max: int) -> ValueLimits:
    """The limits on a node that takes so many operations in one request."""
    return ValueLimits(max(VALUES_MAX, VALUES_PER_OPERATION * ops_max))


@cache
def limits_for_objects(objects_max: int, few_members: int) -> ValueLimits:
    """The limits on documents and limit checks, given the setting `body_objects_max`. A list or an object
    counts as three values, so raising the setting raises both limits."""
    return ValueLimits(max(VALUES_MAX, (1 + _OBJECT_VALUES) * objects_max), objects_max, few_members)


def check_values(body: bytes, is_packed: bool, limits: ValueLimits) -> None:
    """Raise TooLarge if a body in MessagePack or in UTF-8 JSON is beyond the limits. A malformed body is left
    to the decoder."""
    size, (values_max, objects_max, few_members) = len(body), limits
    if size <= SMALL_BYTES and (objects_max is None or size <= objects_max):
        return
    values_max += size // BYTES_PER_VALUE
    objects_max = size if objects_max is None else objects_max
    if not is_packed:
        # First try a fast overestimate, which most JSON passes: count the brackets, commas and colons inside
        # strings too, and every member twice.
        values, objects, members = _count_marks(body.translate(None, _NOT_STRUCTURE))
        if values + members <= values_max and objects <= objects_max:
            return
    values, objects, members = (_count_packed if is_packed else _count_json)(body, values_max)
    if objects > objects_max:
        detail = f"the body has more than {objects_max} lists and objects, which is body_objects_max"
        raise TooLarge(detail, limit="body_objects_max", max=objects_max)
    if values + max(0, members - few_members * objects) > values_max:
        detail = (
            f"the body has more than {values_max} values, where a list or an object counts as three,"
            " and a member of an object as up to two"
        )
        raise TooLarge(detail, limit="body_values_max", max=values_max)


class _Count(NamedTuple):
    values: int
    """Each member counts once."""
    objects: int
    """Lists and objects."""
    members: int


def _count_json(body: bytes, values_max: int) -> _Count:
    """Count the marks outside of strings. Counting ends once there are too many values."""
    marks = body.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NOT_STRUCTURE)
    outside, is_in_string = bytearray(), False
    # Splitting all at once would take much memory itself.
    for at in range(0, len(marks), _PIECE_BYTES):
        parts = marks[at : at + _PIECE_BYTES].replace(b'""', b"").split(b'"')
        outside += b"".join(parts[is_in_string::2])
        is_in_string ^= len(parts) % 2 == 0
        if len(outside) > 2 * values_max:  # A member has two marks.
            break
    return _count_marks(outside)


def _count_marks(marks: bytes | bytearray) -> _Count:
    """A value follows each comma, and each opening bracket. An empty list or object counts one too many."""
    objects = marks.count(b"[") + marks.count(b"{")
    return _Count(marks.count(b",") + (1 + _OBJECT_VALUES) * objects, objects, marks.count(b":"))


def _count_packed(body: bytes, values_max: int) -> _Count:
    """Counting ends once there are too many values."""
    values = objects = members = at = 0
    sizes = _FIXED_SIZES
    # Bytes after the end of the document are announced by no list or object, so bound the steps too.
    with suppress(IndexError):
        for _ in range(2 * values_max):
            first = body[at]
            if size := sizes[first]:
                at += size
            elif first in _SHORT_HEADS:
                at += 2 + body[at + 1]
            elif first in _LONG_HEADS:
                end, extra = _LONG_HEADS[first]
                at += end + extra + int.from_bytes(body[at + 1 : at + end])
            else:
                if first < _FIXSTR:
                    count, at = first & 15, at + 1
                else:
                    end = at + (5 if first & 1 else 3)
                    count, at = int.from_bytes(body[at + 1 : end]), end
                if first < _FIXARRAY or first >= _MAP_16:
                    members += count
                objects += 1
                values += count + _OBJECT_VALUES
                if values > values_max:
                    break
    return _Count(values, objects, members)


_FIXARRAY: Final = 0x90
_FIXSTR: Final = 0xA0
_MAP_16: Final = 0xDE
_SHORT_HEADS: Final = frozenset((0xC4, 0xD9))
"""The first bytes of a bin and a str whose length takes one byte."""
_LONG_HEADS: Final = {
    0xC5: (3, 0), 0xC6: (5, 0), 0xDA: (3, 0), 0xDB: (5, 0),  # bin and str
    0xC7: (2, 1), 0xC8: (3, 1), 0xC9: (5, 1),  # ext
}  # fmt: skip
"""By the first byte of a value in MessagePack: where its length ends, and the bytes that the length omits."""
_FIXED_SIZES: Final = (
    *[1] * 128,  # positive fixint
    *[0] * 32,  # fixmap, fixarray
    *range(1, 33),  # fixstr
    1, 1, 1, 1,  # nil, unused, false, true
    *[0] * 6,  # bin, ext
    5, 9, 2, 3, 5, 9, 2, 3, 5, 9,  # float, uint, int
    3, 4, 6, 10, 18,  # fixext
    *[0] * 7,  # str, array, map
    *[1] * 32,  # negative fixint
)  # fmt: skip
"""The size of a value in MessagePack by its first byte, or 0 if it has a length or items."""
