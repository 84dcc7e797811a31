"""Shards: list them, move their leaders and replicas, rebuild what is lost."""

from __future__ import annotations

from typing import Any

from kvstore.errors import NotFound
from kvstore.http.messages import Request
from kvstore.ports.http.cluster import answer_with
from kvstore.ports.http.context import Context
from kvstore.runtime.promises import Promise
from kvstore.service.cluster_state import MoveRow, RebuildRow, ShardRow
from kvstore.types import META_SHARD, NodeId, ShardId
from kvstore.wire import api, bodies


def shards(context: Context, request: Request, query: api.Query) -> None:
    def with_tokens(rows: list[ShardRow]) -> Any:
        return {"shards": [row for row in rows if row.id != META_SHARD]}

    answer_with(context, request, context.view.shard_rows(), with_tokens)


def shard(context: Context, request: Request, number: str, query: api.Query) -> None:
    wanted = shard_named(context, number)

    def only(rows: list[Any]) -> Any:
        for row in rows:
            if row.id == wanted:
                return row
        raise NotFound(f"this node knows nothing of shard {wanted}")

    answer_with(context, request, context.view.shard_rows(), only)


def shard_named(context: Context, number: str) -> ShardId:
    text = api.percent_decoded(number, "the shard").decode("utf-8", "replace")
    if text == "meta":
        return META_SHARD
    if text.isascii() and text.isdigit() and len(text) <= 5:
        found = ShardId(int(text))
        if found == META_SHARD or found in context.router.shards():
            return found
    raise NotFound(f"there is no shard {text[:40]!r}; shards are 0 to {len(context.router.shards()) - 1}")


def transfer(context: Context, request: Request, number: str, query: api.Query) -> None:
    """Answer 200 once the leadership has moved, 202 if that is still going on."""
    which = request.shard = shard_named(context, number)
    to = NodeId(bodies.transfer_body(request.headers, request.body).to)
    view = context.view

    def settled(known: Promise[None]) -> None:
        if known.error is not None:
            context.fail(request, known.error)
            return
        leader = view.leader_of(which)
        status = 200 if leader == to else 202
        content = {"shard": which, "to": to, "leader": leader}
        context.respond_content(request, status, content, context.head(request))

    view.transfer(which, to, context.deadline(request)).on_done(settled)


def move(context: Context, request: Request, number: str, query: api.Query) -> None:
    """Answer 202 once the wish is written, 200 if the shard is there already."""
    which = request.shard = shard_named(context, number)
    body = bodies.move_body(request.headers, request.body)

    def settled(known: Promise[MoveRow]) -> None:
        if known.error is not None:
            context.fail(request, known.error)
            return
        row = known.result()
        context.respond_content(request, 200 if row.is_done else 202, row, context.head(request))

    source, target = NodeId(body.source), NodeId(body.to)
    context.view.move(which, source, target, context.deadline(request)).on_done(settled)


def rebuild(context: Context, request: Request, number: str, query: api.Query) -> None:
    """Answer 202 once the new incarnation is sure to come, 200 if it votes already."""
    which = request.shard = shard_named(context, number)
    node = NodeId(bodies.rebuild_body(request.headers, request.body).node)

    def settled(known: Promise[RebuildRow]) -> None:
        if known.error is not None:
            context.fail(request, known.error)
            return
        row = known.result()
        status = 202 if row.role == "learner" else 200
        context.respond_content(request, status, row, context.head(request))

    context.view.rebuild(which, node, context.deadline(request)).on_done(settled)
