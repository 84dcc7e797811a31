"""Every operation of the clients as a `Call`: which request it is, and how its answer reads.

Both clients build their calls here, so that they cannot differ in anything but how they wait.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from kvstore.client import arguments, codec, op
from kvstore.client.exchange import Reply
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.client.plan import Call, Kind
from kvstore.errors import InvalidArgument, ReadTimeout

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.results import DeleteResult, IncrResult, PutResult

T = TypeVar("T")

ACCEPT_MSGPACK = ("Accept", codec.MSGPACK)
JSON_BODY = ("Content-Type", "application/json")
CONSISTENCIES = ("linearizable", "lease", "stale")
_ABSENT = ("key-not-found",)
PAGE_ITEMS = 500
"""Items that one request of a scan asks for."""


class Page(NamedTuple):
    """One answer of a scan."""

    items: list[Item]
    next: str | None
    """Cursor of the page after this one; None at the end."""
    pos: str | None = None
    """Where a watch must begin to miss nothing that is newer than the scan."""


class Range(NamedTuple):
    """Which keys a scan covers: those with a prefix, or start <= key < end, within one consistency."""

    prefix: bytes | None = None
    start: bytes | None = None
    end: bytes | None = None
    is_descending: bool = False
    keys_only: bool = False
    with_ttl: bool = False
    consistency: str = "linearizable"
    max_staleness_s: float | None = None


def key_range(
    prefix: str | bytes | None,
    start: str | bytes | None,
    end: str | bytes | None,
    *,
    reverse: bool = False,
    keys_only: bool = False,
    with_ttl: bool = False,
    consistency: str = "linearizable",
    max_staleness: Duration | None = None,
) -> Range:
    """Check and encode the arguments of a scan. Raises InvalidArgument."""
    if prefix is not None and (start is not None or end is not None):
        raise InvalidArgument("give either prefix, or start and end")
    return Range(
        _bound(prefix, "prefix"),
        _bound(start, "start"),
        _bound(end, "end"),
        reverse,
        keys_only,
        with_ttl,
        consistency,
        staleness_s(consistency, max_staleness),
    )


def _bound(bound: str | bytes | None, name: str) -> bytes | None:
    """An empty one is none."""
    return None if bound is None else arguments.octets(bound, name) or None


def staleness_s(consistency: str, bound: Duration | None) -> float | None:
    """Check how consistent a read shall be, and return the age that it may have, if that is bounded."""
    if consistency not in CONSISTENCIES:
        raise InvalidArgument(f"consistency {consistency!r}: expected one of {', '.join(CONSISTENCIES)}")
    if bound is None:
        return None
    if consistency != "stale":
        raise InvalidArgument('max_staleness is only for consistency="stale"')
    return arguments.seconds(bound, "max_staleness", may_be_zero=True)


def _read_parameters(consistency: str, max_staleness_s: float | None) -> dict[str, str | None]:
    return {
        "consistency": None if consistency == "linearizable" else consistency,
        "max_staleness": None if max_staleness_s is None else codec.milliseconds(max_staleness_s),
    }


# Single keys.


def put(key: str | bytes, value: str | bytes, **options: Any) -> Call[PutResult]:
    """`options` are those of `op.put`."""
    operation = op.put(key, value, **options)
    fields = operation.fields
    headers = _conditions(fields)
    if "content_type" in fields:
        headers.append(("Content-Type", fields["content_type"]))
    target = codec.query(
        codec.key_path(operation.key),
        ttl=fields.get("ttl"),
        lease=fields.get("lease"),
        prev=1 if "prev" in fields else None,
    )
    return _write(operation, "PUT", target, fields["value"], headers)


def delete(key: str | bytes, **options: Any) -> Call[DeleteResult]:
    """`options` are those of `op.delete`."""
    operation = op.delete(key, **options)
    fields = operation.fields
    target = codec.query(codec.key_path(operation.key), prev=1 if "prev" in fields else None)
    return _write(operation, "DELETE", target, b"", _conditions(fields))


def incr(key: str | bytes, by: int = 1, **options: Any) -> Call[IncrResult]:
    """`options` are those of `op.incr`."""
    operation = op.incr(key, by, **options)
    body = {name: operation.fields.get(name) for name in ("by", "min", "max")}
    target = codec.query(codec.key_path(operation.key), op="incr")
    return _write(operation, "POST", target, json.dumps(body).encode(), [JSON_BODY])


def _write(
    operation: Operation[T], method: str, target: str, body: bytes, headers: list[tuple[str, str]]
) -> Call[T]:
    def decode(reply: Reply) -> T:
        replayed = reply.headers.get("idempotency-replayed") == "true"
        result: T = operation.result(codec.document(reply), replayed=replayed)
        return result

    return Call(
        Kind.WRITE, method, target, decode, body, tuple(headers), key=operation.key, operation=operation
    )


def _conditions(fields: dict[str, Any]) -> list[tuple[str, str]]:
    headers = []
    if "if_absent" in fields:
        headers.append(("If-None-Match", "*"))
    if "if_revision" in fields:
        headers.append(("If-Match", f'"{fields["if_revision"]}"'))
    if "prev" in fields:
        headers.append(ACCEPT_MSGPACK)
    return headers


def get(
    key: str | bytes,
    *,
    revision: int | None = None,
    consistency: str = "linearizable",
    max_staleness: Duration | None = None,
) -> Call[Item | None]:
    operation = op.get(key, revision=revision)
    encoded = operation.key
    target = codec.key_path(encoded)
    if revision is not None or consistency != "linearizable" or max_staleness is not None:
        parameters = _read_parameters(consistency, staleness_s(consistency, max_staleness))
        target = codec.query(target, revision=operation.fields.get("revision"), **parameters)
    return Call(
        Kind.READ,
        "GET",
        target,
        lambda reply: None if reply.status == 404 else codec.item_from_headers(encoded, reply),
        key=encoded,
        is_anywhere=consistency == "stale",
        absent=_ABSENT,
        operation=operation if consistency == "linearizable" else None,
    )


def wait_for(key: str | bytes, revision: int, wait_s: float) -> Call[Item | None]:
    """Read the key once its revision is another. Raises ReadTimeout when it stays as it is."""
    encoded = codec.key_bytes(key)
    known = arguments.integer(revision, "revision")

    def waiting(left_s: float) -> tuple[str, bytes]:
        return codec.query(codec.key_path(encoded), wait=codec.milliseconds(left_s)), b""

    def decode(reply: Reply) -> Item | None:
        if reply.status == 304:
            raise ReadTimeout(f"the key has not changed within {wait_s:g} s")
        return None if reply.status == 404 else codec.item_from_headers(encoded, reply)

    return Call(
        Kind.READ,
        "GET",
        waiting(wait_s)[0],
        decode,
        headers=(("If-None-Match", f'"{known}"'),),
        key=encoded,
        absent=_ABSENT,
        wait_s=wait_s,
        waiting=waiting,
    )


# Ranges.


def scan_page(keys: Range, cursor: str | None, limit: int) -> Call[Page]:
    return Call(
        Kind.READ,
        "GET",
        codec.query(
            "/v1/kv",
            prefix=keys.prefix,
            start=keys.start,
            end=keys.end,
            limit=limit,
            cursor=cursor,
            keys_only=1 if keys.keys_only else None,
            with_ttl=1 if keys.with_ttl else None,
            order="desc" if keys.is_descending else None,
            **_read_parameters(keys.consistency, keys.max_staleness_s),
        ),
        _page,
        headers=(ACCEPT_MSGPACK,),
        is_anywhere=keys.consistency == "stale",
    )


def _page(reply: Reply) -> Page:
    fields = codec.document(reply)
    items, cursor = fields.get("items"), fields.get("next")
    if not isinstance(items, list):
        raise codec.Garbled("a page without items")
    pos = fields.get("pos")
    return Page(
        [codec.item(each) for each in items],
        cursor if isinstance(cursor, str) else None,
        pos if isinstance(pos, str) else None,
    )


class Pages:
    """How far a scan has come."""

    def __init__(self, limit: int | None) -> None:
        self._left = None if limit is None else arguments.integer(limit, "limit")
        self._is_over = False
        self.cursor: str | None = None
        self.pos: str | None = None
        self.ready: deque[Item] = deque()

    @property
    def next_count(self) -> int:
        """Items to ask for next; 0 at the end."""
        if self._is_over or self._left == 0:
            return 0
        return PAGE_ITEMS if self._left is None else min(self._left, PAGE_ITEMS)

    def take(self, page: Page) -> None:
        self.ready.extend(page.items)
        self.cursor = page.next
        self._is_over = page.next is None
        if self.pos is None:
            self.pos = page.pos
        if self._left is not None:
            self._left = max(0, self._left - len(page.items))


def count(keys: Range) -> Call[int]:
    """The whole range in one answer, which may come too late for a large one."""
    return _count(keys, None, lambda fields: codec.integer(fields, "count"))


def count_slice(keys: Range, cursor: str) -> Call[tuple[int, str | None]]:
    """So many keys as are counted within a second, and the cursor of the rest; "" begins."""

    def decode(fields: dict[str, Any]) -> tuple[int, str | None]:
        following = fields.get("next")
        return codec.integer(fields, "count"), following if isinstance(following, str) else None

    return _count(keys, cursor, decode)


def _count(keys: Range, cursor: str | None, decode: Callable[[dict[str, Any]], T]) -> Call[T]:
    return Call(
        Kind.READ,
        "GET",
        codec.query(
            "/v1/kv",
            prefix=keys.prefix,
            start=keys.start,
            end=keys.end,
            count_only=1,
            cursor=cursor,
            **_read_parameters(keys.consistency, keys.max_staleness_s),
        ),
        lambda reply: decode(codec.document(reply)),
        is_anywhere=keys.consistency == "stale",
        is_long=True,
    )


def delete_range(prefix: str | bytes) -> Call[int]:
    return Call(
        Kind.WRITE,
        "DELETE",
        codec.query("/v1/kv", prefix=arguments.octets(prefix, "prefix"), confirm="*"),
        lambda reply: codec.integer(codec.document(reply), "deleted"),
        is_long=True,
    )


# The cluster's own documents.


def fetch(method: str, target: str, body: Any = None, *, once: bool = False) -> Call[Any]:
    """Any request whose answer is a document. One that is not a GET must be repeatable; or `once`, if its
    route takes identities."""
    return Call(
        Kind.WRITE if once else Kind.READ if method == "GET" else Kind.REPEATABLE,
        arguments.text(method, "a method"),
        arguments.target(target),
        codec.content,
        body=b"" if body is None else json.dumps(body).encode(),
        headers=() if body is None else (JSON_BODY,),
        is_long=method != "GET",
    )


def explain(key: str | bytes) -> Call[Any]:
    encoded = codec.key_bytes(key)
    return fetch("GET", codec.key_path(encoded).replace("/v1/kv/", "/v1/keys/", 1) + "/explain")
