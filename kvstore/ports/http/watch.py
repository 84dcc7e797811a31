"""`GET /v1/watch`: where a watch begins, and the stream that it is told to."""

from __future__ import annotations

from itertools import chain
from typing import Final

from kvstore.access.caller import Caller
from kvstore.errors import Compacted, InvalidArgument, KvError, RevisionInFuture, TooLarge
from kvstore.http.messages import Request, Response
from kvstore.node.watch import Interest, positions
from kvstore.node.watch.lines import LINE, SSE, STYLES, Style
from kvstore.node.watch.positions import At
from kvstore.node.watch.watcher import Watcher
from kvstore.placement import hash_tag
from kvstore.ports.http.context import Context, credentials_of
from kvstore.reserved import prefix_end
from kvstore.runtime.promises import gather
from kvstore.types import ShardId
from kvstore.wire import api

KEYS_MAX: Final = 1000
_STREAM: Final = b"Cache-Control: no-store\r\nX-Accel-Buffering: no\r\n"
_MEDIA: Final = (b"Content-Type: application/x-ndjson\r\n", b"Content-Type: text/event-stream\r\n")


def watch(context: Context, request: Request, query: api.Query) -> None:
    interest = _interest_of(context, request, query)
    _hidden_from(request.caller, interest)
    wants_events = api.wants(request.headers, "text/event-stream", "application/x-ndjson")
    style = STYLES[SSE if wants_events else LINE, api.flag_of(query, "prev")]
    shards = _shards_of(context, interest)
    if len(shards) == 1:
        request.shard = shards[0]
    # A browser that reconnects repeats the target and adds what it saw last.
    position = request.headers.get("Last-Event-ID") or api.text_of(query, "from")
    starts = None
    if position is not None:
        try:
            starts = positions.unseal(position, context.router.shards(), shards)
        except positions.OtherShard as error:
            context.answer_by(request, _refuse(context, request, shards[0], error))
            return
    context.watches.check_room()
    if request.method == "HEAD":
        context.respond(request, Response(200, _head(context, request, style)))
        return
    context.answer_by(request, _begin(context, request, interest, style, shards, starts))


async def _refuse(context: Context, request: Request, shard: ShardId, error: positions.OtherShard) -> None:
    """What the shard has forgotten may well be where the key was before a restore: list again."""
    answer = await context.router.read(shard, ("revision",), "linearizable", context.deadline(request))
    _, compacted = answer.value
    if positions.revision_of(error.at) < compacted:
        raise Compacted("the position is of another shard, maybe of before a restore")
    raise error


def _interest_of(context: Context, request: Request, query: api.Query) -> Interest:
    if "key" not in query:
        return Interest(None, query.get("prefix", b""))
    if "prefix" in query:
        raise InvalidArgument("give either key or prefix, not both", parameter="prefix")
    keys = list(dict.fromkeys(api.values_of(request.target, "key")))
    if len(keys) > KEYS_MAX:
        detail = f"{len(keys)} keys in one watch, at most {KEYS_MAX} are taken"
        raise TooLarge(detail, limit="watch_keys_max", max=KEYS_MAX, size=len(keys))
    by_shard: dict[ShardId, list[bytes]] = {}
    for key in keys:
        if not key:
            raise InvalidArgument("the key is empty", parameter="key")
        if len(key) > context.key_bytes_max:
            raise api.too_large("the key", "key_bytes_max", context.key_bytes_max, len(key))
        by_shard.setdefault(context.shard_of(key), []).append(key)
    return Interest(keys[0]) if len(keys) == 1 else Interest(None, keys=by_shard)


def _shards_of(context: Context, interest: Interest) -> list[ShardId]:
    """The one shard in which such keys can be, or else all: a position names one or all. A prefix that holds
    a whole hash tag decides the shard."""
    if interest.keys is not None and len(interest.keys) == 1:
        return list(interest.keys)
    if interest.key is not None:
        return [context.shard_of(interest.key)]
    if hash_tag(interest.prefix) != interest.prefix:
        return [context.shard_of(interest.prefix)]
    return list(context.router.shards())


async def _begin(
    context: Context,
    request: Request,
    interest: Interest,
    style: Style,
    shards: list[ShardId],
    starts: dict[ShardId, At] | None,
) -> None:
    """Every shard confirms first what is newest: a watch without a position begins behind it, and none is
    given a position that nobody has reached."""
    deadline = context.deadline(request)
    answers = await gather(
        [context.router.read(shard, ("revision",), "linearizable", deadline) for shard in shards]
    )
    newest = {shard: answer.value[0] for shard, answer in zip(shards, answers, strict=True)}
    if starts is None:
        starts = {shard: positions.behind(revision) for shard, revision in newest.items()}
    for shard, at in starts.items():
        if at > positions.behind(newest[shard]):
            raise RevisionInFuture(
                f"the position is ahead of shard {shard}, which is at revision {newest[shard]}",
                shard=shard,
                revision=newest[shard],
            )
    # Users or roles may have changed while the shards were asked.
    context.judge_again(request)
    hidden = _hidden_from(request.caller, interest)
    context.watches.check_room()
    stream = request.respond_stream(Response(200, _head(context, request, style)))
    context.metrics.observe_request(request.route, request.method, 200, context.now() - request.started_s)
    watcher = context.watches.open(interest, style, starts, newest, stream, hidden)
    request.on_gone = watcher.close
    watcher.credentials = credentials_of(request)


def _hidden_from(caller: Caller, interest: Interest) -> tuple[bytes, ...]:
    """How keys begin that the caller must not be told of. Raises: Unauthenticated, Denied."""
    if interest.key is not None:
        caller.read(interest.key)
        return ()
    if interest.keys is not None:
        for key in chain.from_iterable(interest.keys.values()):
            caller.read(key)
        return ()
    return caller.read_range(interest.prefix, prefix_end(interest.prefix))


def judge_watches(context: Context) -> None:
    """Users or roles have changed: end the watches of those who may not see these keys any more."""
    for watcher in list(context.watches.watchers):
        _judge(context, watcher)


def _judge(context: Context, watcher: Watcher) -> None:
    try:
        watcher.hidden = _hidden_from(context.access.present(watcher.credentials), watcher.interest)
    except KvError as refusal:
        problem = api.problem_document(refusal)
        del problem["type"]
        watcher.fail(problem)


def _head(context: Context, request: Request, style: Style) -> bytes:
    return _MEDIA[style.format] + _STREAM + context.head(request)
