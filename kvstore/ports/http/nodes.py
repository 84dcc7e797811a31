"""Who is in the cluster: list, add."""

from __future__ import annotations

from typing import Any

from kvstore.access.caller import joiner_name
from kvstore.access.grants import ADMIN
from kvstore.http.messages import Request
from kvstore.node.meta.audit import audit
from kvstore.ports.http.cluster import answer_with
from kvstore.ports.http.context import Context
from kvstore.runtime.promises import Promise
from kvstore.service.cluster_state import MovesRow
from kvstore.types import NodeId
from kvstore.wire import api, node_bodies


def nodes(context: Context, request: Request, query: api.Query) -> None:
    answer_with(context, request, context.view.nodes(), lambda rows: {"nodes": rows})


def add(context: Context, request: Request, query: api.Query) -> None:
    """Expect a node, or, where it asks itself, admit it."""
    body = node_bodies.node_body(request.headers, request.body)
    if not (body.directory and request.caller.name == joiner_name(body.id)):
        request.caller.use(ADMIN)

    def added(row: Any) -> Any:
        audit("node add", request.caller.name, request.address, subject=body.id)
        return row

    answer_with(context, request, context.view.add_node(body, context.deadline(request)), added, status=201)


def drain(context: Context, request: Request, node: str, query: api.Query) -> None:
    undo = api.flag_of(query, "undo")
    asked = context.view.drain_node(_named(node), context.deadline(request), undo=undo)
    _answer_moves(context, request, "node keep" if undo else "node drain", node, asked, is_done=undo)


def remove(context: Context, request: Request, node: str, query: api.Query) -> None:
    is_dead = api.flag_of(query, "dead")
    going = context.view.remove_node(_named(node), context.deadline(request), is_dead=is_dead)
    _answer_moves(context, request, "node give up" if is_dead else "node remove", node, going)


def _named(node: str) -> NodeId:
    return NodeId(api.percent_decoded(node, "the node").decode("utf-8", "replace"))


def _answer_moves(
    context: Context, request: Request, what: str, node: str, promise: Promise[int], *, is_done: bool = False
) -> None:
    """Answer 202 while replicas have still to go."""

    def settled(known: Promise[int]) -> None:
        if known.error is not None:
            context.fail(request, known.error)
            return
        audit(what, request.caller.name, request.address, subject=_named(node))
        moves = 0 if is_done else known.result()
        context.respond_content(request, 202 if moves else 200, MovesRow(moves), context.head(request))

    promise.on_done(settled)
