"""The bodies of requests, in JSON and in MessagePack. Decoding checks types, and refuses unknown fields.
Before that, `value_count.py` refuses a body that would take too much memory.

In JSON a key or value is text, or base64 under `key_b64` or `value_b64`. In MessagePack it may also be bytes.
msgspec has no type for "text or bytes", so these fields are `Text`, and `bytes_of` checks them.
"""

import binascii
import json
import math
import re
from functools import cache
from typing import Annotated, Any, Final

import msgspec

from kvstore.base.encoding.api import MSGPACK_TYPES, HeaderLookup, text_or_base64
from kvstore.base.encoding.value_count import VALUES_MAX, ValueLimits, check_values
from kvstore.errors import InvalidArgument, UnsupportedMedia

_USUAL_LIMITS: Final = ValueLimits()

_JSON_TYPES = frozenset({"application/json", "application/x-www-form-urlencoded", "text/plain"})
"""Content types that are parsed as JSON. The form type is included because `curl -d` sends it by default."""

_SHOWN_CHARS: Final = 200
"""msgspec's errors quote an unknown name in full, however long it is. Only this many characters from the
start and from the end of such a message are passed on."""
_PLACE = re.compile(r" - at `\$\.?(.+)`$")
_FIELD = re.compile(r"field `(.+?)`")


type Text = Annotated[Any, msgspec.Meta(extra_json_schema={"type": ["string", "null"]})]
type Duration = Annotated[
    str | int | float | None, msgspec.Meta(description="Like 750ms, 30s or 1m. A number is seconds.")
]


class _KeyOp(msgspec.Struct, forbid_unknown_fields=True, tag_field="op", gc=False):
    key: Text = None
    key_b64: Text = None


class BatchPut(_KeyOp, tag="put"):
    value: Text = None
    value_b64: Text = None
    if_revision: int | None = None
    if_absent: bool = False
    prev: bool = False
    content_type: str | None = None
    ttl: Duration = None
    lease: str | None = None


class BatchGet(_KeyOp, tag="get"):
    revision: int | None = None


class BatchDelete(_KeyOp, tag="delete"):
    if_revision: int | None = None
    prev: bool = False


class BatchIncr(_KeyOp, tag="incr"):
    by: int = 1
    min: int | None = None
    max: int | None = None
    ttl: Duration = None


BatchOp = BatchPut | BatchGet | BatchDelete | BatchIncr


class Batch(msgspec.Struct, forbid_unknown_fields=True):
    ops: list[BatchOp]
    shards: list[int] | None = None
    """In a batch without operations: the shards that may delete the session's acknowledged results."""


class PlainPut[Key, Value](msgspec.Struct, forbid_unknown_fields=True, tag_field="op", tag="put", gc=False):
    """A put without options, which decodes faster than a `BatchPut`."""

    key: Key
    value: Value


class _PlainBatch[Key, Value](msgspec.Struct, forbid_unknown_fields=True):
    """Its types bound its memory, so its values need no counting."""

    ops: Annotated[list[PlainPut[Key, Value]], msgspec.Meta(max_length=VALUES_MAX)]


_PLAIN_JSON: Final = (msgspec.json.Decoder(_PlainBatch[str, str]),)
_PLAIN_PACKED: Final = tuple(
    map(msgspec.msgpack.Decoder, (_PlainBatch[bytes, bytes], _PlainBatch[str, bytes], _PlainBatch[str, str]))
)


class InnerRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    method: str
    target: str
    headers: dict[str, str] = {}
    body: bytes = b""


class Requests(msgspec.Struct, forbid_unknown_fields=True):
    requests: Annotated[list[InnerRequest], msgspec.Meta(min_length=1)]


class Increment(msgspec.Struct, forbid_unknown_fields=True):
    """`by` is added; the result must stay within [`min`, `max`] where those are given. `ttl` is the time to
    live of a key that the request creates."""

    by: int = 1
    min: int | None = None
    max: int | None = None
    ttl: Duration = None


class NewTtl(msgspec.Struct, forbid_unknown_fields=True):
    """The key expires `ttl` from now. With null it no longer expires."""

    ttl: Duration


def is_msgpack(headers: HeaderLookup) -> bool:
    """Whether the body is MessagePack, else JSON. Raises `UnsupportedMedia` for any other type."""
    value = headers.get("Content-Type")
    if not value:
        return False
    media = value.partition(";")[0].strip().lower()
    if media in MSGPACK_TYPES:
        return True
    if media in _JSON_TYPES or media.endswith("+json"):
        return False
    raise UnsupportedMedia(f"the body must be application/json or application/msgpack, not {media[:80]!r}")


def decode[T](
    kind: type[T], headers: HeaderLookup, body: bytes, expected: str, limits: ValueLimits = _USUAL_LIMITS
) -> T:
    """Decode a body from JSON or MessagePack. `expected` describes a valid body in error messages."""
    found: T = decoded(_decoder(kind, is_msgpack(headers)), body, expected, limits)  # type: ignore[arg-type]
    return found


@cache
def _decoder(kind: type, is_packed: bool) -> Any:
    return msgspec.msgpack.Decoder(kind) if is_packed else msgspec.json.Decoder(kind)


def decoded(
    decoder: Any, body: bytes, expected: str, limits: ValueLimits = _USUAL_LIMITS, what: str = "the body"
) -> Any:
    if not body:
        raise InvalidArgument(f"{what} is empty; expected {expected}")
    try:
        if not isinstance(decoder, msgspec.json.Decoder):
            check_values(body, True, limits)
            return decoder.decode(body)
        encoding = json.detect_encoding(body)
        text = body if encoding == "utf-8" else body.decode(encoding).encode()
        check_values(text, False, limits)
        return _from_json(decoder, text)
    except msgspec.ValidationError as error:
        problem = str(error)
        if len(problem) > 2 * _SHOWN_CHARS:
            problem = f"{problem[:_SHOWN_CHARS]}...{problem[-_SHOWN_CHARS:]}"
        raise InvalidArgument(f"{what} is not {expected}: {problem}", **_named_in(problem)) from None
    except (msgspec.DecodeError, UnicodeDecodeError, ValueError) as error:
        raise InvalidArgument(f"{what} cannot be decoded: {error}{_line_of(error, decoder, body)}") from None
    except RecursionError:
        raise InvalidArgument(f"{what} is nested too deeply") from None


def _from_json(decoder: Any, text: bytes) -> Any:
    """Decode JSON, accepting `5.0` for an integer: some languages write all numbers as floats."""
    try:
        return decoder.decode(text)
    except msgspec.ValidationError as error:
        if "got `float`" not in str(error):
            raise
        return decoder.decode(msgspec.json.encode(_with_integers.decode(text)))


def json_number(text: str) -> int | float:
    """Parse a JSON number with a point or an exponent. Integral values below 2**53 become an `int`."""
    number = float(text)
    if math.isinf(number):
        raise ValueError("a number is out of range")
    return int(number) if number.is_integer() and abs(number) < 2**53 else number


_with_integers = msgspec.json.Decoder(float_hook=json_number)


def _line_of(error: Exception, decoder: Any, body: bytes) -> str:
    """Turn the byte offset in a msgspec error into a line number, for JSON that was written by hand."""
    place = re.search(r"\(byte (\d+)\)$", str(error))
    if place is None or not isinstance(decoder, msgspec.json.Decoder) or b"\n" not in body or b"\0" in body:
        return ""
    line = body.count(b"\n", 0, int(place[1])) + 1
    return f" in line {line}"


def _named_in(text: str) -> dict[str, str]:
    """Extract the field's path from a msgspec error such as "unknown field `x` - at `$.a[0]`"."""
    place, name = _PLACE.search(text), _FIELD.search(text)
    parts = (place and place[1], name and name[1])
    field = ".".join(part for part in parts if part)
    return {"field": field} if field else {}


def plain_puts(headers: HeaderLookup, body: bytes) -> list[PlainPut[bytes, bytes]]:
    """Fast path: return the operations of a batch that has only puts without options, else an empty list.
    The list is also empty if some keys, or some values, are text and others are bytes."""
    decoders: tuple[Any, ...] = _PLAIN_PACKED if is_msgpack(headers) else _PLAIN_JSON
    for decoder in decoders:
        try:
            puts: list[PlainPut[Any, Any]] = decoder.decode(body).ops
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            if str(error).startswith("Expected `bytes`"):
                continue
            break
        if puts and type(puts[0].key) is str:
            for put in puts:
                put.key = put.key.encode()
                put.value = put.value.encode() if type(put.value) is str else put.value
        return puts
    return []


def bytes_of(plain: Any, encoded: Any, name: str, where: str) -> bytes:
    """Return the bytes of a key or value. `plain` is the field `name`, and `encoded` is its base64 variant;
    exactly one of them must be given. `where` is the path of their object, for errors."""
    if encoded is None:
        if type(plain) is bytes:
            return plain
        if type(plain) is str:
            return _utf8(plain, f"{where}.{name}")
        if plain is None:
            raise InvalidArgument(f"{where} needs {name!r} or '{name}_b64'")
        raise _bad_field(f"{where}.{name}", "must be text or bytes")
    if plain is not None:
        raise InvalidArgument(f"{where} gives both {name!r} and '{name}_b64'; expected one of them")
    if type(encoded) is bytes:
        return encoded
    if type(encoded) is str:
        return _base64(encoded, f"{where}.{name}_b64")
    raise _bad_field(f"{where}.{name}_b64", "must be base64")


def _utf8(text: str, where: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(f"{where} holds half of a surrogate pair; send bytes as base64") from None


def _base64(text: str, where: str) -> bytes:
    try:
        return binascii.a2b_base64(text.encode("ascii"), strict_mode=True)
    except ValueError, UnicodeEncodeError:
        raise _bad_field(where, "is not base64") from None


def _bad_field(where: str, problem: str) -> InvalidArgument:
    return InvalidArgument(f"{where} {problem}", field=where.removeprefix("$."))


def named_bytes(name: str, value: bytes, into: dict[str, Any], is_msgpack: bool = False) -> dict[str, Any]:
    """Add `value` to the dictionary `into` under `name`, and return the dictionary. For JSON the value is
    added as text or, if it is not UTF-8, as base64 under `name` plus `_b64`."""
    try:
        into[name] = value if is_msgpack else value.decode()
    except UnicodeDecodeError:
        into[name + "_b64"] = text_or_base64(value)
    return into
