"""`POST /v1/batch`: independent operations in one request."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, TypedDict

import msgspec

from kvstore.errors import InvalidArgument
from kvstore.ports.http.answers import send_results
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.items import OpResult, outcome_fields
from kvstore.ports.http.kv import ttl_ms_of
from kvstore.ports.http.routes import IDENTITY, PER_OPERATION, Routes
from kvstore.service.batch import BatchResult
from kvstore.service.key_ops import Get, Operation, ttl_ms
from kvstore.store.kv.ops import Delete, Incr, Item, Put, PutOptions, PutResult
from kvstore.wire import bodies
from kvstore.wire.bodies import Batch, BatchOp, DeleteOp, GetOp, PutOp, bytes_of

routes = Routes()


class BatchResults(TypedDict):
    results: list[OpResult]


class _PlainPutResult(msgspec.Struct, gc=False):
    """The most common `OpResult`. A struct is built and encoded faster than a dict."""

    status: int
    revision: int
    version: int
    created: bool


@routes.add(
    "POST",
    "/v1/batch",
    grant=PER_OPERATION,
    headers=IDENTITY,
    body=Batch,
    body_limit="batch_bytes_max",
    answers={200: ("One result per operation.", BatchResults)},
    errors=(413, 415, 421, 422, 429, 503, 504),
    is_nestable=True,
)
def batch(exchange: Exchange) -> None:
    """Run independent operations, each with its own result."""
    request, service = exchange.request, exchange.service
    service.backend.guard.check_bytes("the body", "batch_bytes_max", len(request.body))
    ops = _plain_puts(exchange)
    if ops is None:
        body = exchange.body(Batch, 'an object with a list "ops"')
        if body.shards is not None:
            if body.ops:
                raise InvalidArgument("$.shards is for a batch without operations")
            service.batches.acknowledge(exchange, body.shards)
            exchange.reply({"results": []})
            return
        service.batches.check_count(len(body.ops))
        ops = [key_op_of(exchange, op, f"$.ops[{position}]") for position, op in enumerate(body.ops)]
    service.batches.run_then(exchange, ops, partial(_on_done, exchange, ops))


def _plain_puts(exchange: Exchange) -> list[Operation] | None:
    """Decode a batch of only puts without options, as bulk loads send it. Returns None for any other body."""
    ops: list[Operation] = []
    for put in bodies.plain_puts(exchange.request.headers, exchange.request.body):
        key, value = put.key, put.value
        try:
            key = key.encode() if type(key) is str else key
            value = value.encode() if type(value) is str else value
        except UnicodeEncodeError:
            return None
        if type(key) is not bytes or type(value) is not bytes:
            return None
        ops.append(Put(key, value))
    return ops or None


def key_op_of(exchange: Exchange, op: BatchOp, where: str) -> Operation:
    """Convert an operation in the body of a batch or a transaction. `where` names it in errors."""
    key = bytes_of(op.key, op.key_b64, "key", where)
    if isinstance(op, GetOp):
        return Get(key, op.revision)
    if not isinstance(op, PutOp | DeleteOp):
        return Incr(key, op.by, op.min, op.max)
    options: PutOptions = {}
    if isinstance(op, PutOp):
        if op.content_type is not None:
            options["content_type"] = op.content_type
        if op.ttl is not None:
            options["ttl_ms"] = ttl_ms_of(exchange, str(op.ttl), f"{where}.ttl")
        if op.lease is not None:
            options["lease"] = op.lease.encode(errors="replace")
    if op.if_revision is not None:
        options["if_revision"] = op.if_revision
    if op.prev:
        options["prev"] = True
    if isinstance(op, DeleteOp):
        return Delete(key, options)
    if op.if_absent:
        options["if_absent"] = True
    return Put(key, bytes_of(op.value, op.value_b64, "value", where), options)


def _on_done(
    exchange: Exchange, ops: list[Operation], done: BatchResult | None, error: BaseException | None
) -> None:
    if done is None:
        exchange.fail(error)
    else:
        content, head = {"results": _results(exchange, ops, done)}, REPLAYED if done.replayed else b""
        send_results(exchange, content, len(ops), done.held, head, done.clock_ms)


def _results(exchange: Exchange, ops: list[Operation], done: BatchResult) -> Iterator[Any]:
    """Format the outcomes, and count each in the metrics like a single request."""
    is_msgpack, shard_of = exchange.wants_msgpack, exchange.service.backend.router.shard_of
    created_count = replaced_count = 0
    counts: dict[tuple[type, int], int] = {}
    for op, outcome in zip(ops, done.outcomes, strict=True):
        if type(outcome) is PutResult and outcome.prev is None:
            if outcome.created:
                created_count += 1
                yield _PlainPutResult(201, outcome.revision, outcome.version, True)
            else:
                replaced_count += 1
                yield _PlainPutResult(200, outcome.revision, outcome.version, False)
            continue
        fields = outcome_fields(op.key, outcome, is_msgpack)
        if type(outcome) is Item:
            deadline_ms = outcome.deadline_ms
            fields["ttl_ms"] = deadline_ms and ttl_ms(deadline_ms, done.clocks[shard_of(op.key)])
        counted = (type(op), fields["status"])
        counts[counted] = counts.get(counted, 0) + 1
        yield fields
    for (kind, status), count in (((Put, 201), created_count), ((Put, 200), replaced_count), *counts.items()):
        if count:
            exchange.port.metrics.requests.of(kind.__name__.lower(), str(status)).value += count
