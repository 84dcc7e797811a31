"""The routes that list and read the keys of Redis' databases, for the console."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Required, TypedDict

from kvstore.base.encoding import api
from kvstore.base.encoding.bodies import named_bytes
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Parameter, Routes
from kvstore.rules.access.grants import REDIS_DATABASES

if TYPE_CHECKING:
    from kvstore.ports.redis.service.browsing import Browser, Summary

_CURSOR: Final = Parameter("cursor", "string", "Continue at the `next` of an earlier answer.")

routes = Routes()


class RedisPart(TypedDict, total=False):
    """A string of `size` bytes. If it is long, `value` holds only its beginning."""

    value: str
    value_b64: str
    size: Required[int]


class RedisKey(RedisPart, total=False):
    """Only a string has a `value`. The `size` of a collection is the number of its members."""

    key: str
    key_b64: str
    type: Required[str]
    ttl_ms: Required[int | None]


class RedisKeys(TypedDict):
    items: list[RedisKey]
    next: str | None


class RedisMember(TypedDict):
    """One item of a collection. Its `parts` are a hash's field and value, a zset's member and score, a stream
    entry's id, fields and values, or else one element. `part_count` includes any parts left out. `digest`
    is a hash of the whole item, however it was cut."""

    parts: list[RedisPart]
    part_count: int
    digest: str


class RedisContent(RedisKey):
    members: list[RedisMember]
    next: str | None


@routes.add(
    "GET",
    "/v1/redis/{database}/keys",
    grant="redis",
    parameters=(
        Parameter("match", "bytes", "A pattern, as for SCAN."),
        Parameter("find", "bytes", "A part of the name, in upper or lower case."),
        _CURSOR,
    ),
    answers={200: ("A page. It may be empty although there is a next one.", RedisKeys)},
    errors=(413, 501, 503, 504),
)
async def redis_keys(browser: Callable[[], Browser], exchange: Exchange, database: str) -> None:
    """List the keys of a Redis database, with their types and sizes."""
    query = exchange.query
    found, cursor = await browser().keys(
        exchange,
        database_in_path(database),
        query.get("match", b"*"),
        query.get("cursor", b""),
        query.get("find", b""),
    )
    exchange.reply({"items": [_key_of(exchange, each) for each in found], "next": _text_of(cursor)})


@routes.add(
    "GET",
    "/v1/redis/{database}/value",
    grant="redis",
    parameters=(
        Parameter("key", "bytes", "The key. It is required."),
        _CURSOR,
        Parameter("member", "integer", "Only the member at this index of the page, with whole strings."),
    ),
    answers={200: ("A string, or a page of members.", RedisContent)},
    errors=(404, 413, 501, 503, 504),
)
async def redis_value(browser: Callable[[], Browser], exchange: Exchange, database: str) -> None:
    """Read a key of a Redis database, of any type."""
    query = exchange.query
    if "key" not in query:
        raise InvalidArgument("query parameter 'key' is missing", parameter="key")
    member = api.integer_of(query, "member", 0, api.INT64_MAX)
    summary, members, cursor = await browser().read(
        exchange, database_in_path(database), query["key"], query.get("cursor", b""), member
    )
    rows = [
        {
            "parts": [_named(exchange, value=value) | {"size": size} for value, size in parts],
            "part_count": count,
            "digest": digest,
        }
        for parts, count, digest in members
    ]
    exchange.reply(_key_of(exchange, summary) | {"members": rows, "next": _text_of(cursor)})


def database_in_path(database: str) -> int:
    return api.integer(database, "the database", 0, REDIS_DATABASES - 1)


def _key_of(exchange: Exchange, summary: Summary) -> dict[str, Any]:
    facts = {"type": summary.type, "size": summary.size, "ttl_ms": summary.ttl_ms}
    return _named(exchange, key=summary.key, value=summary.value) | facts


def _named(exchange: Exchange, **given: bytes | None) -> dict[str, Any]:
    present = {name: content for name, content in given.items() if content is not None}
    if exchange.wants_msgpack:
        return present
    fields: dict[str, Any] = {}
    for name, content in present.items():
        named_bytes(name, content, fields)
    return fields


def _text_of(cursor: bytes | None) -> str | None:
    return None if cursor is None else cursor.decode()
