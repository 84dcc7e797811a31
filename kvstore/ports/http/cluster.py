"""The cluster as a whole: its health, its routes, where a key lives; upgrade, recovery."""

from __future__ import annotations

from typing import Any

from kvstore.errors import NotFound
from kvstore.http.messages import Request
from kvstore.placement import hash_tag, token_of
from kvstore.ports.http.context import Context
from kvstore.runtime.promises import Promise
from kvstore.service.cluster_state import UpgradeRow
from kvstore.wire import api, bodies


def answer_with(
    context: Context, request: Request, promise: Promise[Any], shape: Any, *, status: int = 200
) -> None:
    """Answer with `shape(value)` once the value is known."""

    def settled(known: Promise[Any]) -> None:
        if known.error is not None:
            context.fail(request, known.error)
            return
        try:
            content = shape(known.result())
        except NotFound as error:
            context.fail(request, error)
            return
        context.respond_content(request, status, content, context.head(request))

    promise.on_done(settled)


def cluster(context: Context, request: Request, query: api.Query) -> None:
    answer_with(context, request, context.view.cluster(), lambda row: row)


def upgrade(context: Context, request: Request, query: api.Query) -> None:
    answer_with(context, request, context.view.upgrade(context.deadline(request)), UpgradeRow)


def recover(context: Context, request: Request, query: api.Query) -> None:
    step = bodies.recover_body(request.headers, request.body)
    answer_with(context, request, context.view.recover(step, context.deadline(request)), lambda row: row)


def routes(context: Context, request: Request, query: api.Query) -> None:
    context.respond_content(request, 200, context.view.routes(), context.head(request))


def explain(context: Context, request: Request, encoded_key: str, query: api.Query) -> None:
    key = api.path_key(encoded_key, context.key_bytes_max)
    request.caller.read(key)
    which = request.shard = context.shard_of(key)
    known = context.view.routes()
    addresses = {node.id: node.client for node in known.nodes}
    content: dict[str, Any] = {}
    bodies.named_bytes("key", key, content)
    bodies.named_bytes("hash_tag", hash_tag(key), content)
    content |= {"token": f"{token_of(key):016x}", "shard": which, "epoch": known.epoch}
    for row in known.shards:
        if row.id == which:
            content |= {
                "start": row.start,
                "end": row.end,
                "leader": row.leader,
                "address": None if row.leader is None else addresses.get(row.leader),
                "replicas": [{"node": node, "address": addresses.get(node)} for node in row.replicas],
            }
    context.respond_content(request, 200, content, context.head(request))
