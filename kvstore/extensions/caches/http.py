"""Caches over HTTP: their documents, and entries in the memory of the shards' leaders."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from kvstore.errors import (
    Conflict,
    InvalidArgument,
    KeyNotFound,
    KvError,
    NotFound,
    OutcomeUnknown,
    TooLarge,
)
from kvstore.extensions.caches.service import PREFIX, Counts, Pool, weight_of
from kvstore.http.messages import Request, Response
from kvstore.node.replication.calls import ReadAnswer
from kvstore.ports.http.context import Context, check_batch_bytes, check_ops_count, ttl_ms_of, value_of
from kvstore.ports.http.documents import DocumentRoutes
from kvstore.ports.http.items import failure_fields
from kvstore.ports.http.kv import VALUE_HEADERS
from kvstore.ports.http.legacy_answers import ResultsAnswer
from kvstore.runtime.promises import Promise, gather
from kvstore.service.reserved_keys import check_level
from kvstore.store import answer_size
from kvstore.store.results import OK, PRECONDITION_FAILED, READS_TOO_LARGE
from kvstore.types import ShardId
from kvstore.wire import api, bodies
from kvstore.wire.cache_bodies import DELETES, GETS, document_of, ops_body, parse_definition
from kvstore.wire.cache_messages import (
    CacheCounts,
    CachedDelete,
    CachedGet,
    CachedPut,
    CacheIdentity,
    CacheOp,
    CacheRequest,
)
from kvstore.wire.limit_bodies import document_body

_REPLAYED: Final = b"Idempotency-Replayed: true\r\n"

DOCUMENTS: Final = DocumentRoutes(
    PREFIX,
    "cache",
    "caches",
    lambda document: document_of(parse_definition(document)),
    lambda context: context.caches.documents,
)


# ---- caches --------------------------------------------------------------------------------------


def put(context: Context, request: Request, name: str, query: api.Query) -> None:
    """Write a cache's document, if there is room for what it wants."""
    DOCUMENTS.check_body(context, request)
    wanted = parse_definition(document_body(request.headers, request.body)).capacity

    def write() -> None:
        caches = context.caches
        room = caches.room(beside=_plain(name))
        if wanted > room:
            raise InvalidArgument(
                f"capacity: all caches together have {caches.bytes_max} bytes on each node "
                f"(limits.cache_bytes_max), of which {max(0, room)} are free",
                field="capacity",
                free=max(0, room),
            )
        DOCUMENTS.put(context, request, name, query)

    _when_whole(context, request, write)


def get(context: Context, request: Request, name: str, query: api.Query) -> None:
    """A cache's document, and how it does on all nodes together."""

    async def count(name: str, pool: Pool) -> None:
        asked = CacheRequest(name, pool.revision, (CacheCounts(),))
        told = await gather([_asked(context, request, shard, asked) for shard in context.router.shards()])
        by_node = {node: counts for node, *counts in (answer.value[2][0] for answer in told)}
        summed = map(sum, zip(*by_node.values(), strict=True))
        content = {**document_of(pool.definition), **dict(zip(Counts._fields, summed, strict=True))}
        tag = b'ETag: "%d"\r\nKV-Revision: %d\r\n' % (pool.revision, pool.revision)
        context.respond_content(request, 200, content, tag + context.head(request))

    _with_pool(context, request, name, lambda *found: context.answer_by(request, count(*found)))


def _asked(context: Context, request: Request, shard: ShardId, asked: CacheRequest) -> Promise[ReadAnswer]:
    promise: Promise[ReadAnswer] = Promise()

    def done(answer: ReadAnswer | None, error: BaseException | None) -> None:
        if answer is None:
            assert error is not None, "neither answer nor error"
            promise.fail(error)
        else:
            promise.resolve(answer)

    context.caches.ask(shard, asked, context.deadline(request), done)
    return promise


def _when_whole(context: Context, request: Request, go_on: Callable[[], None]) -> None:
    """Go by all documents or none."""
    documents = context.caches.documents
    if documents.is_whole:
        go_on()
        return
    check_level(context.view.feature_level(), "caches")

    async def wait() -> None:
        await documents.whole(context.deadline(request))
        go_on()

    context.answer_by(request, wait())


def _with_pool(
    context: Context, request: Request, encoded_name: str, go_on: Callable[[str, Pool], None]
) -> None:
    """`go_on` with the cache that the request names, if the caller may use it."""
    caches, name = context.caches, _plain(encoded_name)
    request.caller.cache(name)
    pool = caches.pools.get(name)
    if pool is not None and caches.documents.is_whole:
        go_on(name, pool)
        return
    check_level(context.view.feature_level(), "caches")

    async def look_up() -> None:
        deadline = context.deadline(request)
        await caches.documents.whole(deadline)
        pool = caches.pools.get(name) or await caches.look_up(name, deadline)
        if pool is None:
            raise NotFound(f"there is no cache {name!r:.80}: PUT /v1/caches/{{name}} makes one")
        go_on(name, pool)

    context.answer_by(request, look_up())


def _plain(encoded_name: str) -> str:
    """The names that caches may have need no escapes, but may come with some."""
    if "%" not in encoded_name:
        return encoded_name
    return api.percent_decoded(encoded_name, "the name").decode("utf-8", "replace")


# ---- entries -------------------------------------------------------------------------------------


def entry_get(context: Context, request: Request, name: str, encoded_key: str, query: api.Query) -> None:
    key = api.path_key(encoded_key, context.key_bytes_max)
    _ask_one(context, request, name, CachedGet(key), _get_answered)


def entry_put(context: Context, request: Request, name: str, encoded_key: str, query: api.Query) -> None:
    key = api.path_key(encoded_key, context.key_bytes_max)
    _refuse_if_match(request)
    value, content_type = value_of(context, request)
    is_first = request.headers.get("If-None-Match") is not None
    if is_first:
        api.require_absent(api.all_lines(request.headers, "If-None-Match"))
    ttl = api.text_of(query, "ttl")
    ttl_ms = None if ttl is None else ttl_ms_of(context, ttl, "query parameter 'ttl'")
    _ask_one(context, request, name, CachedPut(key, value, content_type, ttl_ms, is_first), _put_answered)


def entry_delete(context: Context, request: Request, name: str, encoded_key: str, query: api.Query) -> None:
    key = api.path_key(encoded_key, context.key_bytes_max)
    _refuse_if_match(request)
    _ask_one(context, request, name, CachedDelete(key), _delete_answered)


def _refuse_if_match(request: Request) -> None:
    if request.headers.get("If-Match") is not None:
        raise InvalidArgument("If-Match: entries of a cache have no revisions to compare")


Answered = Callable[[Context, Request, Any, bytes], None]
"""Answers the request, by the result of its op and these header lines."""


def _ask_one(context: Context, request: Request, encoded_name: str, op: CacheOp, answered: Answered) -> None:
    _with_pool(context, request, encoded_name, partial(_ask_one_now, context, request, op, answered))


def _ask_one_now(
    context: Context, request: Request, op: CacheOp, answered: Answered, name: str, pool: Pool
) -> None:
    _check_weight(pool, op, "the entry")
    shard = request.shard = _shard_of(context, name, op)
    if context.is_elsewhere(request, shard, redirect=False):
        return
    asked = CacheRequest(name, pool.revision, (op,), _identity(context, request, (op,)))

    def done(answer: ReadAnswer | None, error: BaseException | None) -> None:
        if answer is None:
            assert error is not None, "neither answer nor error"
            context.fail(request, error)
            return
        date, is_repeated, (result,) = answer.value
        refusal = _refusal_of(result)
        if refusal is not None:
            context.fail(request, refusal, b"KV-Clock: %d\r\n" % date)
            return
        head = context.head(request, date)
        answered(context, request, result, head + _REPLAYED if is_repeated else head)

    context.caches.ask(shard, asked, context.deadline(request), done)


def _shard_of(context: Context, name: str, op: Any) -> ShardId:
    """Where the same entry of a replicated cache would be."""
    return context.shard_of(b"_cached/%b/%b" % (name.encode(), op.key))


def _identity(context: Context, request: Request, ops: Iterable[Any]) -> CacheIdentity | None:
    """Only puts need one: a delete that comes again only makes a miss."""
    if not any(type(op) is CachedPut for op in ops):
        return None
    found = context.identity(request)
    return None if found is None else CacheIdentity(found.session, found.sequence, found.since_ms)


def _check_weight(pool: Pool, op: CacheOp, where: str) -> None:
    if type(op) is CachedPut:
        weight, capacity = weight_of(op.key, op.value), pool.definition.capacity
        if weight > capacity:
            raise TooLarge(
                f"{where} takes {weight} bytes, the whole cache has {capacity}",
                limit="capacity",
                max=capacity,
                size=weight,
            )


def _refusal_of(result: Any) -> KvError | None:
    """Why an op has no result to show."""
    if result is None:
        return KeyNotFound("the cache does not have this key")
    if result[0] == OK:
        return None
    if result[0] == PRECONDITION_FAILED:
        return Conflict("the cache has this key already")
    if result[0] == READS_TOO_LARGE:
        return answer_size.too_large(fits=0)
    return OutcomeUnknown(
        "an earlier copy may have been carried out by another leader; if there was none, send it anew with "
        "the KV-Clock of this answer as KV-Since",
        reason="session-unknown",
    )


def _get_answered(context: Context, request: Request, result: Any, head: bytes) -> None:
    _, value, content_type = result
    media = b"application/octet-stream" if content_type is None else content_type.encode()
    head = b"Content-Type: %b\r\n%b%b" % (media, head, VALUE_HEADERS)
    context.respond(request, Response(200, head, value))


def _put_answered(context: Context, request: Request, result: Any, head: bytes) -> None:
    context.respond_content(request, 200, {"kept": result[1]}, head)


def _delete_answered(context: Context, request: Request, result: Any, head: bytes) -> None:
    context.respond_content(request, 200, {"deleted": int(result[1])}, head)


# ---- batches -------------------------------------------------------------------------------------


def batch(context: Context, request: Request, name: str, query: api.Query) -> None:
    """Operations on entries: in their order within a shard, which is all that a key needs."""
    check_batch_bytes(context, request)
    given = ops_body(request.headers, request.body)
    check_ops_count(context, len(given))
    ops = [_op_of(context, op, f"$.ops[{place}]") for place, op in enumerate(given)]
    _with_pool(context, request, name, _Run(context, request, ops).start)


def _op_of(context: Context, op: Any, where: str) -> CacheOp | TooLarge:
    """What the body asks for; or why it can not be done, which is no fault of the others."""
    key = bodies.bytes_of(op.key, op.key_b64, "key", where)
    try:
        api.check_key(key, context.key_bytes_max, f"{where}.key")
        if type(op) in GETS:
            return CachedGet(key)
        if type(op) in DELETES:
            return CachedDelete(key)
        value, limits = bodies.bytes_of(op.value, op.value_b64, "value", where), context.limits
        if len(value) > limits.value_bytes_max:
            raise api.too_large(f"{where}.value", "value_bytes_max", limits.value_bytes_max, len(value))
        if op.content_type is not None:
            api.check_content_type(op.content_type, limits.content_type_bytes_max, f"{where}.content_type")
        ttl_ms = None if op.ttl is None else ttl_ms_of(context, str(op.ttl), f"{where}.ttl")
        return CachedPut(key, value, op.content_type, ttl_ms, op.if_absent)
    except TooLarge as error:
        return error


class _Run:
    """A batch in progress: a request for each shard."""

    def __init__(self, context: Context, request: Request, ops: Sequence[CacheOp | TooLarge]) -> None:
        self._context = context
        self._request = request
        self._ops = ops
        self._outcomes: list[Any] = [None] * len(ops)
        """Per operation: a result as `node.caches` gives it, or an error."""
        self._reply = ResultsAnswer(context, request)
        self._waiting = 0
        self._date: int | None = None
        self._are_repeated = True

    def start(self, name: str, pool: Pool) -> None:
        context, request = self._context, self._request
        parts: dict[ShardId, tuple[list[int], list[CacheOp]]] = {}
        for place, op in enumerate(self._ops):
            try:
                if isinstance(op, TooLarge):
                    raise op
                _check_weight(pool, op, f"$.ops[{place}]")
            except TooLarge as error:
                self._outcomes[place] = error
                continue
            places, ops = parts.setdefault(_shard_of(context, name, op), ([], []))
            places.append(place)
            ops.append(op)
        if len(parts) == 1:
            [request.shard] = parts
            if context.is_elsewhere(request, request.shard, redirect=False):
                return
        identity = _identity(context, request, self._ops)
        self._waiting = len(parts)
        if not parts:
            self._answer()
        for shard, (places, ops) in parts.items():
            asked = CacheRequest(name, pool.revision, tuple(ops), identity)
            self._ask(shard, asked, places)

    def _ask(self, shard: ShardId, asked: CacheRequest, places: list[int]) -> None:
        done = partial(self._done, asked, places)
        self._context.caches.ask(shard, asked, self._context.deadline(self._request), done)

    def _done(
        self, asked: CacheRequest, places: list[int], answer: ReadAnswer | None, error: BaseException | None
    ) -> None:
        if answer is None:
            self._are_repeated = False
            for place in places:
                self._outcomes[place] = error
        else:
            self._date, is_repeated, results = answer.value
            self._are_repeated = self._are_repeated and is_repeated
            again = self._take(places, results)
            if again:
                gets = tuple(CachedGet(self._key(place)) for place in again)
                rest = CacheRequest(asked.cache, asked.revision, gets)
                self._context.call_soon(self._ask, answer.shard, rest, again)
                return
        self._waiting -= 1
        if self._waiting == 0:
            self._answer()

    def _take(self, places: list[int], results: list[Any]) -> list[int]:
        """Keep a shard's results. Returns the gets for which its answer had no room, and that may be asked
        again: a get whose key the batch changes later would then see that change."""
        again: list[int] = []
        changed: set[bytes] = set()
        found = (
            each for place, each in zip(places, results, strict=True) if type(self._ops[place]) is CachedGet
        )
        refusal = self._reply.refusal(sum(len(each[1]) for each in found if each and each[0] == OK))
        for place, result in zip(reversed(places), reversed(results), strict=True):
            self._outcomes[place] = _refusal_of(result) or result
            if type(self._ops[place]) is not CachedGet:
                changed.add(self._key(place))
            elif result is None:
                continue
            elif refusal is not None:
                self._outcomes[place] = refusal
            elif result[0] == OK:
                self._reply.add(len(result[1]))
            elif self._key(place) not in changed:
                again.append(place)
        return again[::-1]

    def _key(self, place: int) -> bytes:
        op = self._ops[place]
        assert isinstance(op, CachedGet | CachedPut | CachedDelete), "a refused op is not sent"
        return op.key

    def _answer(self) -> None:
        context, request = self._context, self._request
        is_msgpack = api.wants_msgpack(request.headers)
        results = (
            _fields(op, outcome, is_msgpack) for op, outcome in zip(self._ops, self._outcomes, strict=True)
        )
        head = context.head(request, self._date)
        if self._date is not None and self._are_repeated:
            head += _REPLAYED
        self._reply.send({"results": results}, len(self._ops), head)


def _fields(op: CacheOp | TooLarge, outcome: Any, is_msgpack: bool) -> dict[str, Any]:
    """One operation's result, as the single request would have answered it, with its status."""
    if isinstance(outcome, KeyNotFound):
        return {"status": 404}
    if isinstance(outcome, BaseException):
        return failure_fields(outcome)
    if type(op) is CachedPut:
        return {"status": 200, "kept": outcome[1]}
    if type(op) is CachedDelete:
        return {"status": 200, "deleted": int(outcome[1])}
    _, value, content_type = outcome
    fields: dict[str, Any] = {"status": 200}
    if is_msgpack:
        fields["value"] = value
    else:
        bodies.named_bytes("value", value, fields)
    if content_type is not None:
        fields["content_type"] = content_type
    return fields
