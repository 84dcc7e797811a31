"""The routes of a key range: scan, count and delete."""

from base64 import b64encode
from typing import Final, Literal, TypedDict

import msgspec
from msgspec import UNSET, UnsetType

from kvstore.base.encoding import api
from kvstore.errors import InvalidArgument, KvError
from kvstore.ports.http.answers import drained
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.items import Item
from kvstore.ports.http.kv import FRESHNESS, age_head, consistency_of
from kvstore.ports.http.routes import IDENTITY, Parameter, Routes
from kvstore.service.answer_budget import AnswerBytes
from kvstore.service.keys.scans import Cursor, Freshness, KeyRange, Scan
from kvstore.spans import bounds_after
from kvstore.store.kv.queries import Row

_STREAM_PAGE_ITEMS: Final = 512
_RANGE: Final = (
    Parameter("prefix", "bytes", "Keys that begin with these bytes."),
    Parameter("start", "bytes", "First key."),
    Parameter("end", "bytes", "First key that is not included."),
)
_OF_RANGES: Final = ("prefix", "start", "end", "after", "order")
_EVERY_KEY: Final = (
    "to delete every key, give only start=%00, or use `kvctl del --all` or `delete_all()` of 0.11 or later"
)

_encode_line = msgspec.json.Encoder().encode

routes = Routes()


class Page(TypedDict):
    items: list[Item]
    next: str | None
    count: int
    pos: str


class _Listed(msgspec.Struct, gc=False):
    """Encodes like an `Item`, and is built much faster."""

    key: bytes | str | UnsetType
    key_b64: str | UnsetType
    value: bytes | str | UnsetType
    value_b64: str | UnsetType
    revision: int
    create_revision: int
    version: int
    lease: str | None
    content_type: str | UnsetType
    ttl_ms: int | UnsetType | None


class _Line(_Listed, tag_field="type", tag="item"):
    """An item in a stream."""


class RangeDeleted(TypedDict):
    deleted: int


@routes.add(
    "GET",
    "/v1/kv",
    grant="read",
    parameters=(
        *_RANGE,
        Parameter("after", "bytes", "Go on behind this key, in the direction of `order`."),
        Parameter(
            "key",
            "bytes",
            "List this key, instead of a range. Repeat it for up to 1,000 keys.",
            is_repeatable=True,
        ),
        Parameter("limit", "integer", "Maximum number of items in this answer."),
        Parameter("cursor", "string", "Continue at the `next` of an earlier answer."),
        Parameter("keys_only", "boolean", "Leave out the values."),
        Parameter("with_ttl", "boolean", "Add the remaining time to live of each key as `ttl_ms`."),
        Parameter(
            "count_only", "boolean", "Only count. With a cursor, empty at first, in slices of a second."
        ),
        Parameter("order", "string", "asc (default) or desc.", choices=("asc", "desc")),
        *FRESHNESS,
    ),
    answers={200: ("A page.", Page)},
    errors=(410, 413, 503, 504),
)
async def scan(exchange: Exchange) -> None:
    """List keys in order, from one state that splits no transaction. `Accept: application/x-ndjson` streams
    them."""
    query, ranges = exchange.query, exchange.service.ranges
    freshness, is_count = Freshness(*consistency_of(query)), api.flag_of(query, "count_only")
    if "key" in query and (is_count or any(name in query for name in _OF_RANGES)):
        raise InvalidArgument(
            "key does not go with prefix, start, end, after, order or count_only", parameter="key"
        )
    start = _start_of(exchange, is_count)
    limit = api.integer_of(query, "limit", 1, api.INT64_MAX)
    if is_count:
        counted = await ranges.count(exchange, start, freshness, is_sliced="cursor" in query)
        page = Page(items=[], next=_sealed(counted.cursor), count=counted.total, pos=counted.position)
        exchange.reply(page, head=age_head(counted.staleness_s))
        return
    with_ttl, keys_only = api.flag_of(query, "with_ttl"), api.flag_of(query, "keys_only")
    if "key" in query:
        keys, cursor = (
            api.values_of(exchange.request.target, "key"),
            start if isinstance(start, Cursor) else None,
        )
        reader = ranges.scan_keys(exchange, keys, cursor, freshness, keys_only)
    else:
        reader = ranges.scan(exchange, start, freshness, keys_only)
    if api.wants(exchange.request.headers, "application/x-ndjson", "application/json"):
        await _stream(exchange, reader, limit, with_ttl)
        return
    items = _items_of(_Listed, reader, await reader.page(limit), exchange.wants_msgpack, with_ttl)
    listed = {"items": items, "next": _sealed(reader.cursor()), "count": len(items), "pos": reader.position()}
    exchange.reply(listed, head=age_head(reader.staleness_s))


@routes.add(
    "DELETE",
    "/v1/kv",
    grant="write",
    parameters=(*_RANGE, Parameter("confirm", "string", "* or the exact number of keys.")),
    headers=IDENTITY,
    answers={200: ("The number of deleted keys.", RangeDeleted)},
    errors=(422, 429, 503, 504),
    audit="delete range",
)
async def range_delete(exchange: Exchange) -> None:
    """Delete all keys of a range."""
    query = exchange.query
    exchange.act.note(prefix=query.get("prefix"), start=query.get("start"), end=query.get("end"))
    named = [name for name in ("prefix", "start", "end") if name in query]
    if not named:
        raise InvalidArgument(f"name the keys to delete by prefix, start or end; {_EVERY_KEY}")
    confirm: int | Literal["*"] | None = "*" if query.get("confirm") == b"*" else None
    if confirm == "*" and (empty := [name for name in named if not query[name]]):  # as from an unset variable
        raise InvalidArgument(f"query parameter {empty[0]!r} is empty; {_EVERY_KEY}", parameter=empty[0])
    if confirm is None and (text := api.text_of(query, "confirm")) is not None:
        confirm = api.integer(text, "query parameter 'confirm' (the count of keys, or *)", 0, api.INT64_MAX)
    done = await exchange.service.ranges.delete(exchange, _range_of(query), confirm)
    exchange.act.note(replayed=done.replayed or None).totals["deleted"] = done.deleted
    exchange.reply(RangeDeleted(deleted=done.deleted), head=REPLAYED if done.replayed else b"")


def _range_of(query: api.Query, is_count: bool = False) -> KeyRange:
    prefix, start, end, after = (query.get(name, b"") for name in ("prefix", "start", "end", "after"))
    is_descending = api.choice_of(query, "order", ("asc", "desc"), "asc") == "desc"
    return KeyRange.of(
        prefix, *bounds_after(after, start, end, is_descending), is_descending and not is_count
    )


def _start_of(exchange: Exchange, is_count: bool) -> KeyRange | Cursor:
    query = exchange.query
    keys = _range_of(query, is_count)
    text = api.text_of(query, "cursor")
    if text is None or (is_count and not text):
        return keys
    cursor = Cursor.unsealed(text)
    if cursor.keys != keys and any(name in query for name in _OF_RANGES):
        raise InvalidArgument("the cursor belongs to a scan of another range", parameter="cursor")
    if is_count and cursor.keys.is_descending:
        raise InvalidArgument("count_only takes the cursor of a count", parameter="cursor")
    return cursor


async def _stream(exchange: Exchange, reader: Scan, limit: int | None, with_ttl: bool) -> None:
    """Send a line of JSON per item, and a last line by which the caller knows that the stream is complete."""
    rows = await reader.page(min(limit or _STREAM_PAGE_ITEMS, _STREAM_PAGE_ITEMS))
    held = AnswerBytes(exchange.service.backend.answers)
    if (refusal := held.refusal(reader.held_bytes(rows))) is not None:
        raise refusal
    head = b"Content-Type: application/x-ndjson\r\n" + exchange.head() + age_head(reader.staleness_s)
    stream, count = exchange.respond_stream(head), len(rows)
    try:
        while True:
            held.hold(reader.held_bytes(rows))
            lines = map(_encode_line, _items_of(_Line, reader, rows, False, with_ttl))
            if rows and not stream.write(b"\n".join(lines) + b"\n"):
                await drained(stream)
            left = _STREAM_PAGE_ITEMS if limit is None else limit - count
            if not stream.is_open or not reader.has_more or left == 0:
                break
            reader.resume()
            rows = await reader.page(min(left, _STREAM_PAGE_ITEMS))
            count += len(rows)
        end = {"type": "end", "count": count, "next": _sealed(reader.cursor()), "pos": reader.position()}
        stream.write(_encode_line(end) + b"\n")
    except KvError as error:
        stream.write(_encode_line({**api.problem_document(error), "type": "error"}) + b"\n")
    finally:
        held.hold(0)
        stream.end()
    exchange.count_stream()


def _items_of(
    kind: type[_Listed], reader: Scan, rows: list[Row], is_msgpack: bool, with_ttl: bool
) -> list[_Listed]:
    items = [
        kind(
            row.key,
            UNSET,
            UNSET if row.value is None else row.value,
            UNSET,
            row.revision,
            row.create_revision,
            row.version,
            None if row.lease is None else row.lease.decode(),
            UNSET if row.content_type is None else row.content_type,
            reader.ttl_ms(row) if with_ttl else UNSET,
        )
        for row in rows
    ]
    if not is_msgpack:
        for item, row in zip(items, rows, strict=True):
            item.key, item.key_b64 = _text_or_base64(row.key)
            if row.value is not None:
                item.value, item.value_b64 = _text_or_base64(row.value)
    return items


def _text_or_base64(content: bytes) -> tuple[str, UnsetType] | tuple[UnsetType, str]:
    try:
        return content.decode(), UNSET
    except UnicodeDecodeError:
        return UNSET, b64encode(content).decode()


def _sealed(cursor: Cursor | None) -> str | None:
    return None if cursor is None else cursor.sealed()
