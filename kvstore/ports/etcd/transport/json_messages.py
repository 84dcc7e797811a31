"""Messages as JSON, the way etcd's gateway writes and reads them.

Output has the table's names, 64-bit numbers as strings, bytes in base64, enums by name, and no zero fields.
Input may have all that protobuf's JSON mapping allows: names in camelCase, whole numbers in any notation,
quoted or not, and base64 of either alphabet, padded or not. As in etcd, unknown fields are skipped.
"""

import json
import re
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any, Final

import msgspec

from kvstore.ports.etcd.api.large_messages import CONTAINERS
from kvstore.ports.etcd.api.messages import BOOL, BYTES, INT, STRING, TABLE, UINT, Field, Message, pb
from kvstore.ports.etcd.api.status import INVALID_ARGUMENT, Status

DEPTH_MAX: Final = 100
"""Messages may be nested this deeply, as in protobuf."""
VALUES_MAX: Final = 20_000
"""A body may have this many JSON values, which limits how long parsing blocks the event loop."""
PIECE_BYTES: Final = 1024
_SPACE: Final = re.compile(r"[ \t\r\n]*")
_NUMBER: Final = re.compile(r"-?[0-9]++(\.[0-9]++)?([eE][-+]?[0-9]++)?")
_RANGES: Final = {INT: range(-(1 << 63), 1 << 63), UINT: range(1 << 64)}
_ENUM_RANGE: Final = range(-(1 << 31), 1 << 31)
encode = msgspec.json.Encoder().encode


def to_json(message: Message) -> dict[str, Any]:
    """Bytes stay bytes, which msgspec encodes in base64."""
    return {name: write(value) for field, value in message.ListFields() for name, write in (_WRITERS[field],)}


def json_pieces(message: Message) -> Iterator[bytes]:
    """Encode a message in pieces, each of which takes little time."""
    if not isinstance(message, CONTAINERS) and message.ByteSize() <= PIECE_BYTES:
        yield encode(to_json(message))
        return
    yield b"{"
    for count, (field, value) in enumerate(message.ListFields()):
        name, write = _WRITERS[field]
        yield b'%b"%b":' % (b"," if count else b"", name.encode())
        if field.message_type is None:
            yield encode(write(value))
        elif write is to_json:
            yield from json_pieces(value)
        else:
            for index, each in enumerate(value):
                yield b"," if index else b"["
                yield from json_pieces(each)
            yield b"]"
    yield b"}"


def from_json(kind: Any, body: bytes) -> list[Message]:
    """Parse the objects that follow each other in `body` as messages of the class `kind`. Raises: Status."""
    if sum(map(body.count, (b"{", b"[", b","))) > VALUES_MAX:
        raise _malformed(f"the body has more than {VALUES_MAX} values")
    documents = []
    try:
        text, at = body.decode(), 0
        while (at := _SPACE.match(text, at).end()) < len(text):  # type: ignore[union-attr] # always matches
            if text[at] != "{":
                raise _malformed(f"expected a JSON object, found {text[at : at + 40]!r}")
            document, at = _decode(text, at)
            documents.append(document)
    except (ValueError, RecursionError) as error:
        raise _malformed(f"the body is not JSON: {error}") from None
    return [_fill(kind(), document, "the body", 0) for document in documents]


def _fill(message: Message, document: Any, where: str, depth: int) -> Message:
    if not isinstance(document, dict):
        raise _expected(where, "an object", document)
    if depth > DEPTH_MAX:
        raise _malformed(f"messages are nested more than {DEPTH_MAX} deep")
    message.SetInParent()
    spellings = _SPELLINGS[message.DESCRIPTOR.name]
    for written, value in document.items():
        if written not in spellings or value is None:
            continue
        name, field = spellings[written]
        if field.is_repeated:
            if not isinstance(value, list):
                raise _expected(name, "a list", value)
            for each in value:
                if field.kind in TABLE:
                    _fill(getattr(message, name).add(), each, name, depth + 1)
                else:
                    getattr(message, name).append(_scalar(name, field.kind, each))
        elif field.oneof and message.WhichOneof(field.oneof) not in (None, name):
            raise _malformed(f"expected only one of {message.WhichOneof(field.oneof)} and {name}")
        elif field.kind in TABLE:
            _fill(getattr(message, name), value, name, depth + 1)
        else:
            setattr(message, name, _scalar(name, field.kind, value))
    return message


def _scalar(name: str, kind: Any, value: Any) -> Any:
    if kind == BOOL:
        if not isinstance(value, bool):
            raise _expected(name, "true or false", value)
        return value
    if kind in (BYTES, STRING):
        try:
            encoded = value.encode()
            return value if kind == STRING else _from_base64(encoded.translate(None, b"\r\n"))
        except AttributeError, ValueError:
            raise _expected(name, "a string" if kind == STRING else "base64", value) from None
    names = getattr(kind, "__members__", {})
    if isinstance(value, str):
        value = _number(value) if _NUMBER.fullmatch(value) else names.get(value, value)
    if (
        not isinstance(value, int)
        or isinstance(value, bool)
        or int(value) not in _RANGES.get(kind, _ENUM_RANGE)
    ):
        raise _expected(name, f"one of {', '.join(names)}" if names else f"an integer ({kind})", value)
    return value


def _number(text: str) -> int | float:
    """An `int` if the number is whole and may fit a field. A float would round 64-bit ids."""
    with suppress(InvalidOperation):
        exact = Decimal(text)
        if -(1 << 64) <= exact <= 1 << 64 and exact == (whole := int(exact)):
            return whole
    return float(text)


def _from_base64(text: bytes) -> bytes:
    padding = b"" if text.endswith(b"=") else b"=" * (-len(text) % 4)
    return b64decode(text + padding, b"-_", validate=True)


def _expected(name: str, what: str, found: Any) -> Status:
    found = found[:60] if isinstance(found, str) else found
    shown = type(found).__name__ if isinstance(found, list | dict) else f"{found!a:.60}"
    return _malformed(f"{name}: expected {what}, found {shown}")


def _malformed(problem: str) -> Status:
    return Status(INVALID_ARGUMENT, f"kvstore: {problem}")


def _writer(field: Field) -> Callable[[Any], Any]:
    kind = field.kind
    if field.is_repeated:
        write = _writer(Field(field.number, kind))
        return lambda values: list(map(write, values))
    if kind in TABLE:
        return to_json
    if isinstance(kind, str):
        return {BOOL: bool, BYTES: bytes}.get(kind, str)
    names = {each.value: each.name for each in kind}
    return lambda value: names.get(value, value)


def _camel_case(name: str) -> str:
    return re.sub("_(.)", lambda match: match[1].upper(), name)


_decode: Final = json.JSONDecoder(parse_float=_number).raw_decode
_WRITERS: Final = {
    getattr(pb, kind).DESCRIPTOR.fields_by_name[name]: (name, _writer(field))
    for kind, fields in TABLE.items()
    for name, field in fields.items()
}
_SPELLINGS: Final = {
    kind: {each: (name, field) for name, field in fields.items() for each in (name, _camel_case(name))}
    for kind, fields in TABLE.items()
}
