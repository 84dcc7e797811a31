"""Encodes the most frequent responses by hand, without building protobuf messages.

The bytes are those that protobuf would write. A response's header comes first (`header.py`), and is left out
here. Each literal is a field's tag: eight times its number, plus 2 if a length follows.
"""

from typing import Final

from kvstore.store.ops import Packed

_SHORT: Final = 1 << 14
_VARINTS: Final = [bytes((n,) if n < 128 else (n & 127 | 128, n >> 7)) for n in range(_SHORT)]
_LOW_BITS: Final = [bytes((n & 127 | 128, n >> 7 | 128)) for n in range(_SHORT)]
"""The first two bytes of a longer varint."""


def varint(number: int) -> bytes:
    """`number` must not be negative."""
    if number < _SHORT:
        return _VARINTS[number]
    high = _VARINTS[number >> 14] if number < 1 << 28 else varint(number >> 14)
    return _LOW_BITS[number % _SHORT] + high


def field(tag: bytes, content: bytes) -> bytes:
    return tag + varint(len(content)) + content


def field_size(content: bytes) -> int:
    return 1 + len(varint(len(content))) + len(content)


def range_response(rows: list[Packed]) -> bytes:
    """The response of a get, which has one row or none."""
    return _key_value(b"\x12", rows[0]) + b"\x20\x01" if rows else b""  # kvs, count


def scan_response(rows: list[Packed], count: int) -> list[bytes]:
    """The pieces of the response with the first `rows` of a range that has `count` keys."""
    pieces: list[bytes] = []
    short, low, join = _VARINTS, _LOW_BITS, b"".join
    for row in rows:
        key, value, create, mod, version, lease = row
        if lease or not value:
            pieces.append(_key_value(b"\x12", row))
            continue
        # This is `_key_value` with tables in place of calls, which takes half the time.
        try:
            created = short[create] if create < _SHORT else low[create % _SHORT] + short[create >> 14]
            start = join((
                b"\x0a", short[len(key)], key,
                b"\x10", created,
                b"\x18", created if mod == create else varint(mod),
                b"\x20", short[version],
                b"\x2a", short[len(value)],
            ))  # fmt: skip
            pieces += b"\x12", short[len(start) + len(value)], start, value
        except IndexError:
            pieces.append(_key_value(b"\x12", row))
    if count:
        pieces += b"\x18\x01\x20" if count > len(rows) else b"\x20", varint(count)  # more, count
    return pieces


def succeeded_txn(revision: int, *, is_delete: bool) -> bytes:
    """The response of a Txn that has put or deleted one key."""
    header = _inner_header(revision)
    response = field(b"\x1a", header + b"\x10\x01") if is_delete else field(b"\x12", header)
    return b"\x10\x01" + field(b"\x1a", response)  # succeeded, responses


def failed_txn(revision: int, rows: list[Packed]) -> bytes:
    """The response of a Txn whose failure branch has read one key."""
    return field(b"\x1a", field(b"\x0a", _inner_header(revision) + range_response(rows)))


def put_event(row: Packed, prev: Packed | None) -> bytes:
    """A WatchResponse with one event."""
    return field(b"\x5a", _key_value(b"\x12", row) + (_key_value(b"\x1a", prev) if prev else b""))


def _inner_header(revision: int) -> bytes:
    return field(b"\x0a", b"\x18" + varint(revision))


def _key_value(tag: bytes, row: Packed) -> bytes:
    key, value, create, mod, version, lease = row
    start = b"".join((
        b"\x0a", varint(len(key)), key,
        b"\x10", varint(create),
        b"\x18", varint(mod),
        b"\x20", varint(version),
        b"\x2a" + varint(len(value)) if value else b"",
    ))  # fmt: skip
    end = b"\x30" + varint(lease % (1 << 64)) if lease else b""
    return b"".join((tag, varint(len(start) + len(value) + len(end)), start, value, end))
