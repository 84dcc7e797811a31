"""Parsing and encoding for the HTTP API: targets, queries, conditions, write identities, cursors, problems.

A *target* is the path and query of a request. A write's *identity* is its session and sequence number. A
*problem* is the body of an error response (RFC 9457).

All input is untrusted. Each function either returns a valid value, or raises a `KvError` that names the bad
part and what was expected; it raises nothing else. The functions are pure, so that the handlers, the
simulator and the fuzz tests can share them.
"""

import binascii
import hashlib
import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NewType, Protocol

import msgspec
from multidict import istr

from kvstore.errors import InvalidArgument, KvError, TooLarge
from kvstore.units import duration_ms

Query = NewType("Query", dict[str, bytes])
"""Decoded parameters of a query string. Values are bytes, because keys and prefixes may be any bytes."""

TIMEOUT_MS_MAX = 600_000
"""The longest timeout that a caller may ask for, because a request in progress occupies a connection."""
TURN_S = 1.0
"""The longest that a transaction keeps its turn at a key."""
TURN_KEYS_MAX = 16
"""The busy keys at which one transaction waits for its turn."""
INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)

_HEX_PAIRS = {
    (high + low).encode(): bytes((int(high + low, 16),))
    for high in "0123456789abcdefABCDEF"
    for low in "0123456789abcdefABCDEF"
}
_ABSOLUTE = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://[^/?#]*", re.ASCII)
_NEEDLESS_ESCAPE = re.compile("%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e)", re.IGNORECASE)
SESSION_CHARS_MAX = 64
IDEMPOTENCY_KEY_CHARS_MAX = 255
REQUEST_ID_CHARS_MAX = 128
SESSION = re.compile(rf"[A-Za-z0-9._~-]{{1,{SESSION_CHARS_MAX}}}", re.ASCII)
_HEX_SESSION = re.compile(r"[0-9a-f]{32}", re.ASCII)
KEY_HEADER = re.compile(rf'"?([\x21\x23-\x7e]{{1,{IDEMPOTENCY_KEY_CHARS_MAX}}})"?', re.ASCII)
REQUEST_ID = re.compile(rf"[A-Za-z0-9._:/=+@-]{{1,{REQUEST_ID_CHARS_MAX}}}", re.ASCII)
_ETAG = re.compile(r'(W/)?"([^"\x00-\x20\x7f]*)"', re.ASCII)
_REVISION = re.compile(r"[0-9]{1,19}", re.ASCII)
_MEDIA_TYPE = re.compile(r"[A-Za-z0-9!#$&^_.+-]+/[A-Za-z0-9!#$&^_.+-]+(?:[ \t]*;[\x20-\x7e\t]*)?", re.ASCII)
_WEIGHT = re.compile(r"q[ \t]*=[ \t]*(0(?:\.[0-9]{0,3})?|1(?:\.0{0,3})?)", re.ASCII)

# These headers are looked up in every request, which is three times as fast with `istr` as with `str`.
_ACCEPT = istr("Accept")
_IDEMPOTENCY_KEY = istr("Idempotency-Key")
_KV_ACKED_BELOW = istr("KV-Acked-Below")
_KV_EPOCH = istr("KV-Epoch")
_KV_REQUEST_ID = istr("KV-Request-Id")
_KV_SEQUENCE = istr("KV-Sequence")
_KV_SESSION = istr("KV-Session")
_KV_TIMEOUT = istr("KV-Timeout")

MSGPACK_TYPES = frozenset({"application/msgpack", "application/x-msgpack", "application/vnd.msgpack"})


class HeaderLookup(Protocol):
    """Case-insensitive headers. `get` returns the first value of a repeated header."""

    def get(self, name: str, /) -> str | None: ...


class HeaderLines(HeaderLookup, Protocol):
    """Headers that can also return all values of a repeated header."""

    def getall(self, name: str, default: tuple[()], /) -> Sequence[str]: ...


def all_lines(headers: HeaderLines, name: str) -> str:
    """Join a list-valued header that may be split into several lines (RFC 9110 5.3). Empty if absent."""
    return ", ".join(headers.getall(name, ()))


# --- targets and queries -------------------------------------------------------------------------


def split_target(target: str) -> tuple[str, str]:
    """Path and query of a raw request target."""
    target = origin_form(target)
    if not target.startswith("/"):
        raise InvalidArgument("the request target must be a path that begins with '/'")
    if "#" in target:
        raise InvalidArgument("the request target must not hold a fragment: send '#' as %23")
    path, _mark, query = target.partition("?")
    return path, query


def origin_form(target: str) -> str:
    """Strip the scheme and host from a target in absolute form, as sent to proxies (RFC 9112 3.2)."""
    if target.startswith("/"):
        return target
    match = _ABSOLUTE.match(target)
    if match is None:
        return target
    rest = target[match.end() :]
    return rest if rest.startswith("/") else "/" + rest


def plain_path(path: str) -> str:
    """Decode the escapes of unreserved characters: `%6B` becomes `k` (RFC 3986 6.2.2.2)."""
    return _NEEDLESS_ESCAPE.sub(lambda match: chr(int(match[1], 16)), path)


def percent_decoded(text: str, where: str) -> bytes:
    """Percent-decode `text`, leaving `+` as it is. `where` names the part of the request in errors."""
    raw = text.encode("utf-8", "surrogateescape")
    if "%" not in text:
        return raw
    head, *escapes = raw.split(b"%")
    pieces = [head]
    for escape in escapes:
        byte = _HEX_PAIRS.get(escape[:2])
        if byte is None:
            raise InvalidArgument(
                f"{where} holds a '%' that two hexadecimal digits do not follow; send '%' itself as %25"
            )
        pieces.append(byte)
        pieces.append(escape[2:])
    return b"".join(pieces)


def path_text(encoded: str, what: str) -> str:
    """Decode a name in a path. Bytes that are not UTF-8 are replaced, so such a name matches nothing."""
    return percent_decoded(encoded, what).decode("utf-8", "replace")


def check_key(key: bytes, bytes_max: int, where: str) -> None:
    if not key:
        raise InvalidArgument(f"{where} is empty: a key has at least one byte")
    if len(key) > bytes_max:
        raise too_large(where, "key_bytes_max", bytes_max, len(key))


def too_large(where: str, limit: str, allowed: int, size: int) -> TooLarge:
    return TooLarge(f"{where} has {size} bytes, {limit} is {allowed}", limit=limit, max=allowed, size=size)


def parse_query(query: str, known: Collection[str], repeatable: Collection[str] = ()) -> Query:
    """Decode a query string, and refuse unknown or repeated parameters. For a `repeatable` parameter the
    result has the last value; `values_of` returns all values."""
    values: dict[str, bytes] = {}
    if query:
        for name, value in _parameters(query):
            if name not in known:
                expected = ", ".join(sorted(known)) or "none"
                raise InvalidArgument(
                    f"unknown query parameter {name!r}; known here: {expected}", parameter=name
                )
            if name in values and name not in repeatable:
                raise InvalidArgument(f"query parameter {name!r} is given twice", parameter=name)
            values[name] = value
    return Query(values)


def values_of(target: str, name: str) -> list[bytes]:
    return [value for each, value in _parameters(split_target(target)[1]) if each == name]


def _parameters(query: str) -> Iterator[tuple[str, bytes]]:
    for pair in filter(None, query.split("&")):
        name_text, _equals, value = pair.partition("=")
        name = percent_decoded(name_text, "a query parameter's name").decode("utf-8", "replace")
        yield name, percent_decoded(value.replace("+", " "), f"query parameter {name!r}")


def text_of(query: Query, name: str) -> str | None:
    raw = query.get(name)
    if raw is None:
        return None
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise InvalidArgument(f"query parameter {name!r} is not UTF-8", parameter=name) from None


def flag_of(query: Query, name: str) -> bool:
    """`?name`, `?name=1` and `?name=true` are true; `0` and `false` are false."""
    raw = query.get(name)
    if raw is None or raw in (b"0", b"false"):
        return False
    if raw in (b"", b"1", b"true"):
        return True
    raise InvalidArgument(f"query parameter {name!r} must be 1 or 0", parameter=name)


def integer_of(query: Query, name: str, low: int, high: int) -> int | None:
    text = text_of(query, name)
    return None if text is None else integer(text, f"query parameter {name!r}", low, high)


def choice_of(query: Query, name: str, choices: Collection[str], default: str) -> str:
    text = text_of(query, name)
    if text is None:
        return default
    if text not in choices:
        raise InvalidArgument(
            f"query parameter {name!r} must be one of {', '.join(choices)}", parameter=name, got=text[:64]
        )
    return text


def integer(text: str, where: str, low: int, high: int) -> int:
    """Parse a decimal integer within [low, high]. Unlike `int`, refuse spaces, underscores and non-ASCII
    digits. `where` names the part of the request in errors."""
    digits = text.removeprefix("-")
    if digits.isascii() and digits.isdigit() and len(digits) <= 19:
        number = int(text)
        if low <= number <= high:
            return number
    raise InvalidArgument(f"{where} must be an integer from {low} to {high}, got {text[:40]!r}")


# --- headers -------------------------------------------------------------------------------------


def etags(value: str, where: str) -> list[tuple[bool, str]] | None:
    """Parse an If-Match or If-None-Match header into (is_weak, tag) pairs. Return None for `*`."""
    if value.strip() == "*":
        return None
    found = [(bool(weak), tag) for weak, tag in _ETAG.findall(value)]
    if not found or _ETAG.sub("", value).strip(" \t,"):
        raise InvalidArgument(f'{where} must be * or quoted revisions like "7", got {value[:80]!r}')
    return found


def revision_of_if_match(value: str) -> int | None:
    """Return the single revision in a write's If-Match, or None for `*` (the key must exist)."""
    tags = etags(value, "If-Match")
    if tags is None:
        return None
    if len(tags) != 1:
        raise InvalidArgument("If-Match on a write takes exactly one revision")
    is_weak, tag = tags[0]
    if is_weak or not _REVISION.fullmatch(tag) or int(tag) > INT64_MAX:
        raise InvalidArgument(
            f'If-Match must be a strong tag that is a revision, like "7", got {value[:80]!r}'
        )
    return int(tag)


def require_absent(value: str) -> None:
    """Raise InvalidArgument unless a write's If-None-Match is `*`, which means "only if the key is
    absent"."""
    if etags(value, "If-None-Match") is not None:
        raise InvalidArgument("If-None-Match on a write must be *; to compare revisions use If-Match")


def matches_etag(value: str, revision: int, where: str, *, weakly: bool) -> bool:
    """Whether the If-Match or If-None-Match `value` names `revision` (RFC 9110 8.8.3.2). Weak tags count only
    with `weakly`. `where` is the header's name, for errors."""
    tags = etags(value, where)
    if tags is None:
        return True
    wanted = str(revision)
    return any(tag == wanted and (weakly or not is_weak) for is_weak, tag in tags)


def revision_to_wait_on(headers: HeaderLines) -> int | None:
    """Return the revision in a long poll's If-None-Match: 0 for an absent key, and None for `*`."""
    value = all_lines(headers, "If-None-Match")
    if not value:
        raise InvalidArgument(
            'wait needs If-None-Match: "REVISION", the one you know ("0": the key is absent, *: it exists)'
        )
    tags = etags(value, "If-None-Match")
    if tags is None:
        return None
    if len(tags) != 1 or not _REVISION.fullmatch(tags[0][1]) or int(tags[0][1]) > INT64_MAX:
        raise InvalidArgument(f'with wait, If-None-Match takes one revision, like "7", got {value[:80]!r}')
    return int(tags[0][1])


def request_id_of(headers: HeaderLookup) -> str | None:
    """Return the caller's KV-Request-Id, if it is safe to echo and log."""
    value = headers.get(_KV_REQUEST_ID)
    if value is not None and REQUEST_ID.fullmatch(value):
        return value
    return None


def timeout_s(headers: HeaderLookup, default_s: float) -> float:
    value = headers.get(_KV_TIMEOUT)
    return default_s if value is None else _timeout_s(value)


@lru_cache(16)
def _timeout_s(value: str) -> float:
    """Cached, because a client sends the same with nearly every request."""
    return duration_ms(value, "KV-Timeout", 1, TIMEOUT_MS_MAX) / 1000


def epoch_of(headers: HeaderLookup) -> int | None:
    value = headers.get(_KV_EPOCH)
    return None if value is None else integer(value, "KV-Epoch", 0, INT64_MAX)


def check_content_type(value: str, bytes_max: int, where: str) -> None:
    if len(value) > bytes_max:
        raise too_large(where, "content_type_bytes_max", bytes_max, len(value))
    if not _MEDIA_TYPE.fullmatch(value):
        raise InvalidArgument(f"{where} must be a media type like text/plain; charset=utf-8")


def wants_msgpack(headers: HeaderLines) -> bool:
    if headers.get(_ACCEPT) is None or (accept := all_lines(headers, _ACCEPT)) in ("", "*/*"):
        return False
    return accept == "application/msgpack" or _prefers(accept, MSGPACK_TYPES, "application/json")


def wants(headers: HeaderLines, offered: str, usual: str) -> bool:
    """Whether Accept lists the media type `offered` with at least the weight of the default type `usual`."""
    return _prefers(all_lines(headers, _ACCEPT), {offered}, usual)


def _prefers(accept: str, offered: Collection[str], usual: str) -> bool:
    """Whether `accept` gives one of the `offered` types at least the weight of the default type `usual` (RFC
    9110 12.5.1). A wildcard like `*/*` counts only for `usual`."""
    weights: dict[str, float] = {}
    for part in accept.lower().split(","):
        media, *parameters = (each.strip() for each in part.split(";"))
        weight = next((each for each in map(_WEIGHT.fullmatch, parameters) if each is not None), None)
        weights[media] = 1.0 if weight is None else float(weight[1])
    wanted = max((weights[media] for media in offered if media in weights), default=0.0)
    kind = usual.partition("/")[0] + "/*"
    return wanted > 0 and wanted >= weights.get(usual, weights.get(kind, weights.get("*/*", 0.0)))


class WriteIdentity(msgspec.Struct, frozen=True):
    """Identifies a write, so that its retries are applied exactly once (see `store/sessions.py`).

    `session` is the client's KV-Session or, for an Idempotency-Key, a hash of the key, method and target. Its
    first byte distinguishes the two kinds, so that a client cannot make them collide."""

    session: bytes
    sequence: int
    acked_below: int = 0
    since_ms: int | None = None
    body_hash: bytes | None = None


def identity_of(headers: HeaderLookup, method: str, target: str, body: bytes) -> WriteIdentity | None:
    """The identity a write carries: `KV-Session` + `KV-Sequence`, or `Idempotency-Key`, or None."""
    session = headers.get(_KV_SESSION)
    key = headers.get(_IDEMPOTENCY_KEY)
    if session is None and key is None:
        for name in (_KV_SEQUENCE, _KV_ACKED_BELOW):
            if headers.get(name) is not None:
                raise InvalidArgument(f"{name} is given without KV-Session")
        return None
    since_text = headers.get("KV-Since")
    since_ms = None if since_text is None else integer(since_text, "KV-Since", 0, INT64_MAX)
    if session is None:
        assert key is not None
        return _identity_of_key(key, method, target, body, since_ms)
    if key is not None:
        raise InvalidArgument("give either Idempotency-Key or KV-Session, not both")
    if not SESSION.fullmatch(session):
        raise InvalidArgument("KV-Session must be 1 to 64 of the characters A-Z a-z 0-9 . _ ~ -")
    sequence_text = headers.get(_KV_SEQUENCE)
    if sequence_text is None:
        raise InvalidArgument("KV-Session is given without KV-Sequence")
    sequence = integer(sequence_text, "KV-Sequence", 0, INT64_MAX)
    acked_text = headers.get(_KV_ACKED_BELOW)
    acked_below = 0 if acked_text is None else integer(acked_text, "KV-Acked-Below", 0, INT64_MAX)
    if acked_below > sequence:
        raise InvalidArgument(
            "KV-Acked-Below must not be above KV-Sequence: that write is not acknowledged yet"
        )
    return WriteIdentity(_session_bytes(session), sequence, acked_below, since_ms)


def attempt_of(headers: HeaderLookup) -> int:
    """Return the attempt number that the client gives in KV-Attempt; 1 if absent."""
    value = headers.get("KV-Attempt")
    return 1 if value is None else integer(value, "KV-Attempt", 1, INT64_MAX)


def _session_bytes(session: str) -> bytes:
    """Encode a session name. A 128-bit hexadecimal name, as our client sends, is packed into 16 bytes."""
    if _HEX_SESSION.fullmatch(session):
        return b"x" + bytes.fromhex(session)
    return b"s" + session.encode()


def _identity_of_key(key: str, method: str, target: str, body: bytes, since_ms: int | None) -> WriteIdentity:
    match = KEY_HEADER.fullmatch(key)
    if match is None:
        raise InvalidArgument(
            'Idempotency-Key must be a quoted string of 1 to 255 visible characters, like "a1b2"'
        )
    # The user is not part of this hash; the HTTP port scopes the session to the user afterwards.
    scope = "\0".join(("", match[1], method, origin_form(target))).encode("utf-8", "surrogateescape")
    return WriteIdentity(
        b"k" + hashlib.blake2b(scope, digest_size=16).digest(),
        0,
        0,
        since_ms,
        hashlib.blake2b(body, digest_size=16).digest(),
    )


def digest(size: int, *parts: bytes) -> bytes:
    """Hash `parts`, each prefixed with its length so that different splits give different hashes."""
    state = hashlib.blake2b(digest_size=size)
    for part in parts:
        state.update(len(part).to_bytes(4, "big"))
        state.update(part)
    return state.digest()


# --- cursors and positions -----------------------------------------------------------------------


def seal(kind: str, content: list[Any]) -> str:
    """Encode `content` as an opaque, checksummed string, which `unseal` with the same `kind` decodes."""
    packed = msgspec.msgpack.encode([kind, *content])
    return _to_text(packed + binascii.crc32(packed).to_bytes(4, "big"))


def _to_text(framed: bytes) -> str:
    return binascii.b2a_base64(framed, newline=False).translate(_TO_URL_SAFE).rstrip(b"=").decode()


def unseal(kind: str, text: str) -> list[Any]:
    """Decode a string from `seal`. Raises `InvalidArgument` for any other string."""
    try:
        raw = text.encode("ascii")
        if raw.translate(None, _URL_SAFE):
            raise ValueError("not base64url")
        framed = binascii.a2b_base64(raw.translate(_FROM_URL_SAFE) + b"=" * (-len(raw) % 4), strict_mode=True)
        packed, check = framed[:-4], framed[-4:]
        if binascii.crc32(packed).to_bytes(4, "big") != check:
            raise ValueError("check sum differs")
        if _to_text(framed) != text:
            raise ValueError("not the way we write it")
        content = msgspec.msgpack.decode(packed)
    except ValueError, msgspec.MsgspecError, RecursionError:
        raise InvalidArgument(f"the {kind} is not one this service gave out") from None
    if not isinstance(content, list) or not content or content[0] != kind:
        raise InvalidArgument(f"the {kind} is not one this service gave out")
    return content[1:]


_URL_SAFE = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_TO_URL_SAFE = bytes.maketrans(b"+/", b"-_")
_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")


# --- problems ------------------------------------------------------------------------------------


def plain(value: Any) -> Any:
    """Convert an error's field to a JSON value. Bytes become text if they are UTF-8, and else base64."""
    if isinstance(value, bytes):
        return text_or_base64(value)
    if isinstance(value, Mapping):
        return {str(name): plain(each) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(each) for each in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if value is None or isinstance(value, (bool, float)):
        return value
    if isinstance(value, int) and INT64_MIN <= value <= INT64_MAX:
        return value
    return _well_formed(str(value))


def _well_formed(text: str) -> str:
    """Make `text` encodable as UTF-8, by replacing lone surrogates with question marks. Error messages can
    contain them when they quote a URL with bytes that are not UTF-8."""
    return text.encode("utf-8", "replace").decode()


def text_or_base64(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return binascii.b2a_base64(value, newline=False).decode()


def problem_document(error: KvError) -> dict[str, Any]:
    """Return an error's RFC 9457 problem document. The error's own fields never replace standard members."""
    document: dict[str, Any] = {
        "type": f"urn:kvstore:problem:{error.code}",
        "title": error.title,
        "status": error.http_status,
        "detail": _well_formed(error.detail),
        "code": error.code,
        "retryable": error.retryable,
    }
    for name, value in error.fields.items():
        if name not in document:
            document[name] = plain(value)
    if error.request_id is not None:
        document["request_id"] = error.request_id
    return document


def problem(error: KvError) -> tuple[int, bytes, bytes]:
    """Return the status, header lines and body of the response to a failed request."""
    head = b"Content-Type: application/problem+json\r\n"
    if error.retryable and error.http_status in (429, 503):
        after_s = error.fields.get("retry_after", 1)
        head += b"Retry-After: %d\r\n" % max(1, math.ceil(after_s))
    if error.http_status == 405 and "allow" in error.fields:
        head += b"Allow: %b\r\n" % str(error.fields["allow"]).encode()
    if error.http_status == 415 and "accept_encoding" in error.fields:
        head += b"Accept-Encoding: %b\r\n" % str(error.fields["accept_encoding"]).encode()
    return error.http_status, head, msgspec.json.encode(problem_document(error))


def check_ordered_bytes(operand: bytes, where: str, by_number: str, by_bytes: str) -> None:
    """Refuse to order values against an operand that looks like a number, unless it is padded with zeros.
    The other arguments are how the caller writes this compare, and the two that it may mean."""
    bare = operand.strip(b" \t\r\n\"'")
    if re.fullmatch(rb"[+-]?((0|[1-9][0-9,_]*)(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?", bare):
        raise InvalidArgument(
            f"{where} would order bytes, by which 5 is more than 30: use {by_number} to compare whole "
            f"numbers, or {by_bytes} if you mean the order of bytes"
        )
