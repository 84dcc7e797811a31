"""What a backup is made of: revisions of the shards that belong together, and the shards' keys at them."""

from __future__ import annotations

from typing import Any, Final

from kvstore.errors import Compacted, InvalidArgument, RevisionInFuture
from kvstore.http.messages import Request
from kvstore.node.meta import cluster_map
from kvstore.node.replication.calls import Answer
from kvstore.ports.http.context import Context
from kvstore.ports.http.shards import shard_named
from kvstore.runtime.promises import Promise, gather
from kvstore.service.reserved_keys import ELECTIONS, LOCKS
from kvstore.store import commands
from kvstore.store.restore.ops import PinHistory
from kvstore.types import META_SHARD, ShardId
from kvstore.wire import api

PAGE_ITEMS: Final = 500
SLICE_ITEMS: Final = 125
"""Keys that are read in one pass of the node's loop, in about a millisecond. Others wait no longer."""
PAGE_BYTES: Final = 1 << 20
PIN_MS: Final = 120_000
"""How long a backup's revisions stay readable without a keepalive."""


def begin(context: Context, request: Request, query: api.Query) -> None:
    context.answer_by(request, _begin(context, request))


async def _begin(context: Context, request: Request) -> None:
    deadline = context.deadline(request)
    # Before the cut, so that its revisions are never without a pin.
    await gather([_pin(context, shard, None, deadline) for shard in context.router.shards()])
    stands = await context.cut(deadline)
    rows = [
        {"id": shard, "revision": stand.revision, "clock_ms": stand.clock_ms}
        for shard, stand in sorted(stands.items())
    ]
    context.respond_content(request, 200, {"shards": rows}, context.head(request))


def keepalive(context: Context, request: Request, number: str, query: api.Query) -> None:
    shard = request.shard = shard_named(context, number)
    context.answer_by(request, _keepalive(context, request, shard, _revision(query)))


async def _keepalive(context: Context, request: Request, shard: ShardId, revision: int) -> None:
    answer = await _pin(context, shard, revision, context.deadline(request))
    _, oldest, present = answer.result.results[0]
    if revision < oldest:
        raise Compacted(f"revision {revision} is no longer kept: the oldest is {oldest}")
    if revision > present:
        raise RevisionInFuture(f"revision {revision} is beyond the shard's, {present}")
    context.respond_content(request, 200, {"ttl_ms": PIN_MS}, context.head(request))


def _pin(context: Context, shard: ShardId, revision: int | None, deadline: float) -> Promise[Answer]:
    return context.router.write(shard, commands.encode(None, [PinHistory(revision, PIN_MS)]), True, deadline)


def _revision(query: api.Query) -> int:
    revision = api.integer_of(query, "revision", 0, api.INT64_MAX)
    if revision is None:
        raise InvalidArgument("name the revision, as POST /v1/backup told it", parameter="revision")
    return revision


async def _records(context: Context, request: Request, after: bytes) -> None:
    """Of the meta shard, as they are now: what is the store's, and not its nodes'."""
    options = {"after": after, "limit": PAGE_ITEMS}
    deadline = context.deadline(request)
    answer = await context.router.read(META_SHARD, ("scan", b"", None, options), "linearizable", deadline)
    found, has_more, _, last = answer.value
    items = [row[:2] for row in found if row[0].startswith(cluster_map.IN_BACKUPS)]
    content = {"items": items, "next": last if has_more else None}
    context.respond_content(request, 200, content, context.head(request))


def page(context: Context, request: Request, number: str, query: api.Query) -> None:
    """Keys of one shard in their order, without those that show who holds a lock or an office."""
    shard = request.shard = shard_named(context, number)
    if shard == META_SHARD:
        context.answer_by(request, _records(context, request, query.get("after", b"")))
        return
    context.answer_by(request, _keys(context, request, shard, _revision(query), query.get("after")))


async def _keys(
    context: Context, request: Request, shard: ShardId, revision: int, after: bytes | None
) -> None:
    deadline = context.deadline(request)
    rows: list[Any] = []
    bytes_left, has_more = PAGE_BYTES, True
    while has_more and len(rows) < PAGE_ITEMS and bytes_left > 0:
        limit = min(SLICE_ITEMS, PAGE_ITEMS - len(rows))
        options: dict[str, Any] = {"revision": revision, "limit": limit, "bytes": bytes_left}
        if after is not None:
            options["after"] = after
        answer = await context.router.read(shard, ("scan", b"", None, options), "linearizable", deadline)
        found, has_more, _, after = answer.value
        rows += found
        bytes_left -= sum(len(row[0]) + len(row[1]) for row in found)
    items = [
        [key, value, content_type, lease, deadline_ms]
        for key, value, _, _, _, content_type, lease, deadline_ms in rows
        if not key.startswith((LOCKS, ELECTIONS))
    ]
    content = {"items": items, "next": after if has_more else None}
    context.respond_content(request, 200, content, context.head(request))
