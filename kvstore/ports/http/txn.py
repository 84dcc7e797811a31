"""Transactions: compare, then do one of two lists of operations, all or nothing, over any shards.

Unlike in a batch, operations have no conditions and no failures of their own: compares go into `if`, and an
operation that cannot be done (an incr out of its bounds) fails the whole request with nothing changed.
"""

from __future__ import annotations

from typing import Any

from kvstore.access.caller import Caller
from kvstore.errors import InvalidArgument, TooLarge
from kvstore.http.messages import Request
from kvstore.node.txn.coordinator import Done, Plan
from kvstore.ports.http.answers import ResultsAnswer
from kvstore.ports.http.body_mark import mark_body
from kvstore.ports.http.context import Context
from kvstore.ports.http.items import delete_fields, item_fields, put_fields, value_bytes
from kvstore.ports.http.key_ops import WRITES, judge
from kvstore.runtime.promises import Promise, spawn
from kvstore.service.reserved_keys import check_writable
from kvstore.store import commands
from kvstore.store.txn import ops as txn_commands
from kvstore.wire import api, bodies
from kvstore.wire.txn_bodies import Test, txn_body


def txn(context: Context, request: Request, query: api.Query) -> None:
    limits = context.limits
    if len(request.body) > limits.txn_bytes_max:
        raise api.too_large("the body", "txn_bytes_max", limits.txn_bytes_max, len(request.body))
    body = txn_body(request.headers, request.body)
    count = len(body.tests) + len(body.then) + len(body.otherwise)
    if count > limits.txn_ops_max:
        raise TooLarge(
            f"the transaction has {count} compares and operations, txn_ops_max is {limits.txn_ops_max}",
            limit="txn_ops_max",
            max=limits.txn_ops_max,
            size=count,
        )
    maker = _Maker(context, request.caller)
    for number, test in enumerate(body.tests):
        maker.add_test(test, f"$.if[{number}]")
    for branch, ops, name in ((True, body.then, "then"), (False, body.otherwise, "else")):
        maker.add_branch(branch, ops, name)
    plan = maker.plan
    if not plan.parts:
        raise InvalidArgument("the transaction names no key: give compares or operations")
    if len(plan.parts) > limits.txn_shards_max:
        raise TooLarge(
            f"the keys lie in {len(plan.parts)} shards, txn_shards_max is {limits.txn_shards_max}",
            limit="txn_shards_max",
            max=limits.txn_shards_max,
            size=len(plan.parts),
        )
    identity = context.identity(request)
    if len(plan.parts) == 1:
        request.shard = next(iter(plan.parts))
        if context.is_elsewhere(request, request.shard, redirect=False):
            return
    work = spawn(_carry_out(context, plan, identity, context.deadline(request)))
    work.on_done(lambda promise: _answer(context, request, maker, promise, has_identity=identity is not None))


async def _carry_out(
    context: Context, plan: Plan, identity: commands.Identity | None, deadline: float
) -> Done:
    if identity is not None and identity.body_hash is not None:
        home = context.shard_of(identity.session)
        if list(plan.parts) != [home]:
            await mark_body(context, identity, deadline)
    return await context.transactions.run(plan, identity, deadline)


class _Maker:
    """Turns a checked body into ops, and remembers what each was for its answer."""

    def __init__(self, context: Context, caller: Caller) -> None:
        self.plan = Plan()
        self.ops: dict[bool, list[tuple[int, bytes]]] = {True: [], False: []}
        """Code and key of each op, by branch."""
        self._context = context
        self._caller = caller

    def add_test(self, test: Test, where: str) -> None:
        api.check_key(test.key, self._context.key_bytes_max, f"{where}.key")
        self._caller.read(test.key)
        compare = txn_commands.Compare(
            test.key,
            txn_commands.FIELDS[test.field],
            txn_commands.OPERATORS[test.operator],
            test.operand,
        )
        self.plan.add_compare(self._context.shard_of(test.key), compare)

    def add_branch(self, branch: bool, ops: list[bodies.BatchOp], name: str) -> None:
        written: dict[bytes, int] = {}
        for number, op in enumerate(ops):
            where = f"$.{name}[{number}]"
            key = bodies.bytes_of(op.key, op.key_b64, "key", where)
            api.check_key(key, self._context.key_bytes_max, f"{where}.key")
            code, packed = _op_of(self._context, op, key, where)
            if code != txn_commands.GET:
                check_writable(key, self._context.view.feature_level(), f"{where}.key")
                if key in written:
                    raise InvalidArgument(
                        f"{where} writes a key that $.{name}[{written[key]}] writes too; "
                        "a branch writes each key once"
                    )
                written[key] = number
            judge(self._caller, key, code, op)
            self.plan.add_op(self._context.shard_of(key), branch, packed)
            self.ops[branch].append((code, key))


def _op_of(context: Context, op: bodies.BatchOp, key: bytes, where: str) -> tuple[int, commands.Op]:
    """Code and op."""
    if isinstance(op, bodies.JsonGet | bodies.PackedGet):
        if op.revision is not None:
            raise InvalidArgument(f"{where}.revision: a transaction reads the present, not the past")
        return txn_commands.GET, txn_commands.Get(key)
    if getattr(op, "if_revision", None) is not None or getattr(op, "if_absent", False):
        raise InvalidArgument(f"{where} has a condition of its own; conditions of a transaction go into $.if")
    code, make = WRITES[type(op)]
    return code, make(context, op, key, where)


def _answer(
    context: Context, request: Request, maker: _Maker, work: Promise[Done], *, has_identity: bool
) -> None:
    if work.error is not None:
        context.fail(request, work.error)
        return
    done = work.result()
    reply, byte_count = ResultsAnswer(context, request), sum(map(value_bytes, done.results))
    refusal = reply.refusal(byte_count)
    # Only what has left no trace can be refused now: the record of an identity keeps no large values.
    if refusal is not None and maker.plan.is_pure and not has_identity:
        context.fail(request, refusal)
        return
    is_msgpack = api.wants_msgpack(request.headers)
    results = (
        _fields(code, key, result, is_msgpack)
        for (code, key), result in zip(maker.ops[done.succeeded], done.results, strict=True)
    )
    content: dict[str, Any] = {"succeeded": done.succeeded, "results": results}
    head = b""
    if len(done.revisions) == 1:
        content["revision"] = next(iter(done.revisions.values()))
        head = b"KV-Revision: %d\r\n" % content["revision"]
    else:
        head = b"KV-Clock: %d\r\n" % done.clock_ms
    content["revisions"] = {str(shard): revision for shard, revision in done.revisions.items()}
    head += context.head(request, done.clock_ms)
    if done.replayed:
        head += b"Idempotency-Replayed: true\r\n"
    reply.add(byte_count)
    reply.send(content, len(done.results), head)


def _fields(code: int, key: bytes, result: list[Any], is_msgpack: bool) -> dict[str, Any]:
    """What the same operation of a batch answers."""
    if code == txn_commands.GET:
        item = result[1]
        return {"status": 404} if item is None else {"status": 200, **item_fields(item, is_msgpack, key)}
    if code == commands.PUT:
        return {"status": 201 if result[3] else 200, **put_fields(result, is_msgpack)}
    if code == commands.DELETE:
        return {"status": 200, **delete_fields(result, is_msgpack)}
    return {"status": 200, "value": result[2], "revision": result[1]}
