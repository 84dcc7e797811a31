"""The routes of one key: get, put, delete, incr, touch and its last deletion. This is the hot path, so
response headers are formatted directly as bytes."""

from functools import partial
from typing import Final

from multidict import istr

from kvstore import units
from kvstore.base.encoding import api
from kvstore.base.encoding.bodies import BatchIncr, Increment, NewTtl
from kvstore.base.http.messages import JSON, Headers, Response
from kvstore.errors import Conflict, InvalidArgument, KeyNotFound, KvError
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.items import Deleted, Deletion, Incremented, Touched, Written, write_fields
from kvstore.ports.http.routes import IDENTITY, VALUE, Parameter, Routes
from kvstore.service.keys import kv
from kvstore.service.keys.kv import CONSISTENCIES, WAIT_MS_MAX, Read
from kvstore.store.kv.ops import (
    Delete,
    DeleteResult,
    ExpiringIncr,
    Incr,
    Item,
    Put,
    PutOptions,
    PutResult,
    Touch,
)

VALUE_HEADERS: Final = b"Content-Security-Policy: sandbox\r\n"
"""Keeps a browser from running a stored value as a page of this origin, whatever its content type."""
FRESHNESS: Final = (
    Parameter("consistency", "string", "linearizable (default), lease or stale.", choices=CONSISTENCIES),
    Parameter("max_staleness", "duration", "Maximum age of a stale read, like 2s."),
)

_PATH: Final = "/v1/kv/{key}"
_PREV: Final = Parameter("prev", "boolean", "Return the item that was replaced.")
_REDIRECT: Final = Parameter("redirect", "boolean", "Answer 307 to the leader instead of forwarding.")
_WRITE_ERRORS: Final = (409, 412, 413, 421, 422, 429, 501, 503, 504, 507)

_CONTENT_RANGE: Final = istr("Content-Range")
_CONTENT_TYPE: Final = istr("Content-Type")
_IF_MATCH: Final = istr("If-Match")
_IF_NONE_MATCH: Final = istr("If-None-Match")
_OCTETS: Final = "application/octet-stream"

routes = Routes()


@routes.add(
    "GET",
    _PATH,
    grant="read",
    parameters=(
        Parameter("revision", "integer", "Read the key as of this revision."),
        Parameter("wait", "duration", "Wait up to this long, like 30s, while the key matches If-None-Match."),
        _REDIRECT,
        *FRESHNESS,
    ),
    headers=("If-Match", "If-None-Match", "KV-Epoch"),
    answers={200: ("The value.", VALUE), 304: ("The caller already has this revision.", None)},
    errors=(404, 410, 412, 421, 501, 503, 504),
    is_nestable=True,
)
def get(exchange: Exchange, encoded_key: str) -> None:
    """Read a key."""
    key, query = api.percent_decoded(encoded_key, "the key"), exchange.query
    keys, done = exchange.service.keys, partial(_on_read, exchange)
    if not query:
        keys.get_then(exchange, key, done)
    elif "wait" not in query:
        revision = api.integer_of(query, "revision", 0, api.INT64_MAX)
        keys.get_then(exchange, key, done, revision, *consistency_of(query))
    else:
        for name in ("revision", "consistency", "max_staleness"):
            if name in query:
                raise InvalidArgument(f"wait and {name} exclude each other", parameter=name)
        known = api.revision_to_wait_on(exchange.request.headers)
        wait_ms = units.duration_ms(
            api.text_of(query, "wait") or "", "query parameter 'wait'", 0, WAIT_MS_MAX
        )
        exchange.request.on_gone = keys.wait_then(exchange, key, known, wait_ms, done)


@routes.add(
    "PUT",
    _PATH,
    grant="write",
    parameters=(
        Parameter("ttl", "duration", "Time to live, like 30s. The key is deleted when it has passed."),
        Parameter("lease", "string", "Attach the key to this lease. It is deleted when the lease ends."),
        Parameter(
            "marker",
            "bytes",
            "REVISION:KEY, for caches. Put only an absent key, if KEY has this revision. KEY is deleted.",
        ),
        _PREV,
        _REDIRECT,
    ),
    headers=("If-Match", "If-None-Match", *IDENTITY),
    body=VALUE,
    body_limit="value_bytes_max",
    answers={201: ("Created.", Written), 200: ("Replaced.", Written)},
    errors=(404, 415, *_WRITE_ERRORS),
)
def put(exchange: Exchange, encoded_key: str) -> None:
    """Write a key. The content type is stored, and returned with the value."""
    key, request, query = api.percent_decoded(encoded_key, "the key"), exchange.request, exchange.query
    options: PutOptions = {}
    if query:
        if "lease" in query:
            options["lease"] = query["lease"]
        if api.flag_of(query, "prev"):
            options["prev"] = True
        if (ttl := api.text_of(query, "ttl")) is not None:
            options["ttl_ms"] = ttl_ms_of(exchange, ttl, "query parameter 'ttl'")
    if (content_type := content_type_of(request.headers)) is not None:
        options["content_type"] = content_type
    add_conditions(request.headers, options)
    if "marker" in query:
        exchange.answer_by(_fill(exchange, Put(key, request.body, options)))
        return
    exchange.service.keys.write_then(
        exchange, Put(key, request.body, options), partial(_on_written, exchange)
    )


@routes.add(
    "DELETE",
    _PATH,
    grant="write",
    parameters=(_PREV, _REDIRECT),
    headers=("If-Match", *IDENTITY),
    answers={200: ("The key is deleted, or was absent.", Deleted)},
    errors=_WRITE_ERRORS,
)
def delete(exchange: Exchange, encoded_key: str) -> None:
    """Delete a key."""
    key = api.percent_decoded(encoded_key, "the key")
    options: PutOptions = {"prev": True} if api.flag_of(exchange.query, "prev") else {}
    add_conditions(exchange.request.headers, options)
    exchange.service.keys.write_then(exchange, Delete(key, options), partial(_on_written, exchange))


@routes.add(
    "POST",
    _PATH,
    grant="write",
    parameters=(Parameter("op", "string", "incr", choices=("incr",)), _REDIRECT),
    headers=IDENTITY,
    body=Increment,
    is_body_optional=True,
    answers={200: ("The new value.", Incremented)},
    errors=_WRITE_ERRORS,
)
def incr(exchange: Exchange, encoded_key: str) -> None:
    """Add to a counter."""
    if "op" not in exchange.query:
        raise InvalidArgument("query parameter 'op' is missing; known: incr", parameter="op")
    api.choice_of(exchange.query, "op", ("incr",), "incr")
    key = api.percent_decoded(encoded_key, "the key")
    body = (
        exchange.body(Increment, 'an object with "by", "min", "max", "ttl"')
        if exchange.request.body
        else Increment()
    )
    op = incr_of(exchange, key, body, "$")
    exchange.service.keys.write_then(exchange, op, partial(_on_written, exchange))


@routes.add(
    "POST",
    "/v1/keys/{key}/touch",
    grant="write",
    parameters=(_REDIRECT,),
    headers=IDENTITY,
    body=NewTtl,
    answers={200: ("The key has its new time to live.", Touched)},
    errors=(404, *_WRITE_ERRORS),
)
def touch(exchange: Exchange, encoded_key: str) -> None:
    """Change or remove the time to live of a key. Its value, content type and lease stay."""
    key = api.percent_decoded(encoded_key, "the key")
    ttl = exchange.body(NewTtl, 'an object with "ttl", like "30s", or null for none').ttl
    op = Touch(key, None if ttl is None else ttl_ms_of(exchange, str(ttl), "$.ttl"))
    exchange.service.keys.write_then(exchange, op, partial(_on_written, exchange))


@routes.add(
    "GET",
    "/v1/deletion",
    grant="read",
    parameters=(
        Parameter("key", "bytes", "The key. It is required."),
        Parameter("before", "integer", "Find the last deletion before this revision. The key may exist."),
    ),
    answers={200: ("The `revision` is null if the key exists, or the history has no deletion.", Deletion)},
    errors=(413, 501, 503, 504),
)
async def deletion(exchange: Exchange) -> None:
    """Find the revision at which a key was deleted. A read at the revision before it gets the last value."""
    # The key is not in the path, because browsers remove `..` from that.
    if "key" not in exchange.query:
        raise InvalidArgument("query parameter 'key' is missing", parameter="key")
    key, before = exchange.query["key"], api.integer_of(exchange.query, "before", 0, api.INT64_MAX)
    exchange.reply(Deletion(revision=await exchange.service.keys.deleted_at(exchange, key, before)))


def incr_of(exchange: Exchange, key: bytes, body: Increment | BatchIncr, where: str) -> Incr:
    if body.ttl is None:
        return Incr(key, body.by, body.min, body.max)
    return ExpiringIncr(key, body.by, body.min, body.max, ttl_ms_of(exchange, str(body.ttl), f"{where}.ttl"))


def content_type_of(headers: Headers) -> str | None:
    """Return the content type to store with the value of a PUT, or None for the default."""
    if _CONTENT_RANGE in headers:
        raise InvalidArgument("Content-Range: a value cannot be written in parts (RFC 9110 14.5)")
    content_type = headers.get(_CONTENT_TYPE)
    return content_type if content_type and content_type != _OCTETS else None


def consistency_of(query: api.Query) -> tuple[str, float | None]:
    """Parse the parameters in `FRESHNESS` into the consistency and the maximum staleness in seconds."""
    consistency = api.choice_of(query, "consistency", CONSISTENCIES, "linearizable")
    bound = api.text_of(query, "max_staleness")
    if bound is None:
        return consistency, None
    if consistency != "stale":
        raise InvalidArgument("max_staleness is for consistency=stale", parameter="max_staleness")
    return consistency, units.duration_ms(bound, "query parameter 'max_staleness'", 0, 86_400_000) / 1000


def age_head(staleness_s: float | None) -> bytes:
    """The header of every answer that rests on a stale read, also of a refusal."""
    return b"" if staleness_s is None else b"KV-Staleness: %.3f\r\n" % staleness_s


def ttl_ms_of(exchange: Exchange, text: str, where: str) -> int:
    """Parse a TTL and check its bounds. The service checks them too, but only here can the error message
    quote the TTL as the caller wrote it."""
    limits = exchange.service.backend.limits
    return units.duration_ms(text, where, limits.ttl_ms_min, limits.ttl_ms_max)


def add_conditions(headers: Headers, options: PutOptions) -> None:
    """Add a write's If-Match or If-None-Match to `options`. Raises InvalidArgument."""
    is_none_match = _IF_NONE_MATCH in headers
    if _IF_MATCH in headers:
        if is_none_match:
            raise InvalidArgument("give either If-Match or If-None-Match, not both")
        revision = api.revision_of_if_match(api.all_lines(headers, _IF_MATCH))
        if revision is None:
            options["if_present"] = True
        else:
            options["if_revision"] = revision
    elif is_none_match:
        api.require_absent(api.all_lines(headers, _IF_NONE_MATCH))
        options["if_absent"] = True


def has_revision(headers: Headers, revision: int) -> bool:
    """Whether a read's If-None-Match says that its caller has this revision. Raises InvalidArgument."""
    if _IF_NONE_MATCH not in headers:
        return False
    return api.matches_etag(api.all_lines(headers, _IF_NONE_MATCH), revision, "If-None-Match", weakly=True)


async def _fill(exchange: Exchange, op: Put) -> None:
    number, _, marker = exchange.query["marker"].partition(b":")
    if not marker:
        raise InvalidArgument("query parameter 'marker' must be REVISION:KEY", parameter="marker")
    revision = api.integer(number.decode(errors="replace"), "the marker's revision", 0, api.INT64_MAX)
    _on_written(exchange, await exchange.service.txns.fill(exchange, op, marker, revision), None)


def _on_written(exchange: Exchange, written: kv.Written | None, error: BaseException | None) -> None:
    if written is None:
        exchange.fail(error)
        return
    result, head = written.outcome, REPLAYED if written.replayed else b""
    if isinstance(result, KvError):
        exchange.fail(result, b"KV-Clock: %d\r\n%b" % (written.clock_ms, head))
        return
    revision = result.revision
    if type(result) is DeleteResult:
        head += b"KV-Revision: %d\r\n" % revision
    else:
        head += b'KV-Revision: %d\r\nETag: "%d"\r\n' % (revision, revision)
    is_msgpack = api.wants_msgpack(exchange.request.headers)
    status = 201 if type(result) is PutResult and result.created else 200
    if type(result) is PutResult and result.prev is None and not is_msgpack:
        created = b"true" if result.created else b"false"
        body = b'{"revision":%d,"version":%d,"created":%b}' % (revision, result.version, created)
        exchange.respond(Response(status, JSON + head + exchange.head(written.clock_ms), body))
    else:
        exchange.reply(write_fields(result, is_msgpack), status, head, written.clock_ms)


def _on_read(exchange: Exchange, read: Read | None, error: BaseException | None) -> None:
    if read is None:
        exchange.fail(error)
        return
    head = exchange.head(read.clock_ms)
    if read.staleness_s is not None:
        head += age_head(read.staleness_s)
    if read.value is None:
        absent = KeyNotFound("the key does not exist")
        absent.request_id = exchange.id.decode()
        status, problem_head, body = api.problem(absent)
        exchange.respond(Response(status, problem_head + head, body))
        return
    try:
        _answer_item(exchange, read.value, head, read.clock_ms)
    except (InvalidArgument, Conflict) as refusal:
        exchange.fail(refusal, age_head(read.staleness_s))


def _answer_item(exchange: Exchange, item: Item, head: bytes, clock_ms: int) -> None:
    headers, revision = exchange.request.headers, item.revision
    head = b'ETag: "%d"\r\nKV-Revision: %d\r\nKV-Version: %d\r\nKV-Create-Revision: %d\r\n%b%b' % (
        revision,
        revision,
        item.version,
        item.create_revision,
        head,
        VALUE_HEADERS,
    )
    if item.lease is not None:
        head += b"KV-Lease: %b\r\n" % item.lease
    if item.deadline_ms is not None:
        head += b"KV-TTL: %.3f\r\n" % (max(0, item.deadline_ms - clock_ms) / 1000)
    if _IF_MATCH in headers:
        tags = api.all_lines(headers, _IF_MATCH)
        if not api.matches_etag(tags, revision, "If-Match", weakly=False):
            raise Conflict(f"the key's revision is {revision}", current_revision=revision)
    if has_revision(headers, revision):
        exchange.respond(Response(304, head))
        return
    media = b"application/octet-stream" if item.content_type is None else item.content_type.encode()
    exchange.respond(Response(200, b"Content-Type: %b\r\n%b" % (media, head), item.value or b""))
