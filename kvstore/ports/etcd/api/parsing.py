"""Parses a request from protobuf, unless it has too many nested messages.

An empty message takes two bytes in a request and up to a hundred in memory, and the protobuf library builds
all of them before any limit can be checked.
"""

from contextlib import suppress
from typing import Any, Final

from kvstore.ports.etcd.api.messages import TABLE, Message, pb
from kvstore.ports.etcd.api.status import INVALID_ARGUMENT, Status
from kvstore.store.etcd.tree import PARTS_MAX

FIELDS_MAX: Final = 2 * PARTS_MAX
"""The fields of all messages of a request that can hold other messages. An operation of a Txn takes two."""
SMALL_BYTES: Final = 128 << 10
"""A request up to this size takes little memory, whatever it holds."""

_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES: Final = {1: 8, 5: 4}
_NESTED: Final = {
    name: {field.number: field.kind for field in fields.values() if field.kind in TABLE}
    for name, fields in TABLE.items()
}
"""For each message, the kinds of the messages in it by field number."""


def parse(kind: Any, content: bytes | memoryview) -> Message:
    """Raises: Status, DecodeError."""
    if len(content) > SMALL_BYTES and _has_too_many_fields(kind.DESCRIPTOR.name, memoryview(content)):
        if kind is pb.TxnRequest:
            raise Status(INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
        raise Status(INVALID_ARGUMENT, f"kvstore: the request has more than {FIELDS_MAX} fields")
    return kind.FromString(content)


def _has_too_many_fields(name: str, request: memoryview) -> bool:
    count, unread = 0, [(name, request)]
    while unread:
        name, content = unread.pop()
        nested, at = _NESTED[name], 0
        # A malformed message is left to the library.
        with suppress(IndexError):
            while nested and at < len(content):
                if (count := count + 1) > FIELDS_MAX:
                    return True
                tag, at = _varint_at(content, at)
                if tag & 7 == _LENGTH_DELIMITED:
                    length, at = _varint_at(content, at)
                    if (inner := nested.get(tag >> 3)) and _NESTED[inner]:
                        unread.append((inner, content[at : at + length]))
                    at += length
                elif tag & 7 == _VARINT:
                    _, at = _varint_at(content, at)
                else:
                    at += _FIXED_BYTES.get(tag & 7, 0)
    return False


def _varint_at(content: memoryview, at: int) -> tuple[int, int]:
    """Return the number, and the position after it. Raises IndexError if it does not end within ten bytes."""
    number = shift = 0
    while shift < 70:
        byte = content[at]
        number, shift, at = number | (byte & 127) << shift, shift + 7, at + 1
        if byte < 128:
            return number, at
    raise IndexError
