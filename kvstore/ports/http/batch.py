"""Independent operations in one request, each with its own result.

Operations on one key keep their order; those on different keys have none. So a batch is cut into levels:
reads and writes of one key are never in one level, and a level runs at once, one command and one query
per shard, before the next one starts. A batch of only writes is a single level, as is one of only gets.

With an identity, every write is known by its index among the request's writes of its shard, so that a
repeated batch resumes where it stood.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.access.caller import UNRESTRICTED, Caller
from kvstore.errors import Denied, TooLarge, Unsupported
from kvstore.http.messages import Request
from kvstore.node.replication.calls import Answer, ReadAnswer
from kvstore.ports.http import leases
from kvstore.ports.http.acks import acknowledge
from kvstore.ports.http.answers import ResultsAnswer
from kvstore.ports.http.body_mark import mark_body
from kvstore.ports.http.context import Context
from kvstore.ports.http.items import (
    delete_fields,
    failure_fields,
    item_fields,
    put_fields,
    ttl_ms,
    value_bytes,
)
from kvstore.ports.http.key_ops import WRITES, judge
from kvstore.ports.http.puts import PutRun, plain_ops
from kvstore.service.reserved_keys import check_writable
from kvstore.store import commands
from kvstore.store.answer_size import fitting_count
from kvstore.store.kv.ops import lease_of
from kvstore.store.results import error_of
from kvstore.store.txn.ops import GET
from kvstore.types import ShardId
from kvstore.wire import api, bodies

HISTORY_READS_MAX: Final = 32
"""Reads at a revision that one batch has under way: each is a query, and may return a large value."""


class _Level:
    """What runs at once, each part with the positions of its operations in the request."""

    __slots__ = ("history", "reads", "writes")

    def __init__(self) -> None:
        self.writes: dict[ShardId, tuple[list[int], list[commands.Op]]] = {}
        self.reads: dict[ShardId, tuple[list[int], list[bytes]]] = {}
        self.history: list[tuple[ShardId, int, bytes, int]] = []
        """Reads at a revision, one query each: shard, position, key, revision."""


class Plan:
    """A batch taken apart: what to run in which level, and what failed before it ran."""

    __slots__ = ("codes", "has_leases", "keys", "levels", "outcomes")

    def __init__(self, count: int) -> None:
        self.levels = [_Level()]
        self.codes: list[int] = [GET] * count
        self.keys: list[bytes] = [b""] * count
        self.has_leases = False
        self.outcomes: list[Any] = [None] * count
        """Per operation: a store result (list), an item (list), None for an absent key, or an error."""


def plan_of(context: Context, ops: list[bodies.BatchOp], caller: Caller) -> Plan:
    """Cut a batch into levels.

    Raises: InvalidArgument for an operation that is not well formed. One that is too large, asks for what
    this version cannot do, or needs a grant that the caller does not have only fails itself.
    """
    plan = Plan(len(ops))
    codes, names, shard_of = plan.codes, plan.keys, context.shard_of
    kinds = {type(op) for op in ops}
    is_mixed = not kinds.isdisjoint(bodies.GETS) and not kinds.issubset(bodies.GETS)
    last: dict[bytes, tuple[int, bool]] = {}
    level, writes = plan.levels[0], plan.levels[0].writes
    for position, op in enumerate(ops):
        key, where = op.key, f"$.ops[{position}]"
        if type(key) is not bytes or op.key_b64 is not None:
            key = bodies.bytes_of(key, op.key_b64, "key", where)
        names[position] = key
        code, pack = _PACKERS[type(op)]
        codes[position] = code
        try:
            if not 0 < len(key) <= context.key_bytes_max:
                api.check_key(key, context.key_bytes_max, f"{where}.key")
            if code != GET:
                check_writable(key, context.view.feature_level(), f"{where}.key")
            if caller is not UNRESTRICTED:
                judge(caller, key, code, op)
            packed = pack(context, op, key, where)
            if code == commands.PUT and lease_of(packed) is not None:
                plan.has_leases = True
        except (TooLarge, Unsupported, Denied) as error:
            plan.outcomes[position] = error
            continue
        shard = shard_of(key)
        if is_mixed:
            number, was_write = last.get(key, (0, code != GET))
            number += was_write != (code != GET)
            last[key] = (number, code != GET)
            while number >= len(plan.levels):
                plan.levels.append(_Level())
            level = plan.levels[number]
            writes = level.writes
        if code == GET:
            _add_read(level, shard, position, key, packed)
            continue
        part = writes.get(shard)
        if part is None:
            part = writes[shard] = ([], [])
        part[0].append(position)
        part[1].append(packed)
    return plan


def _add_read(level: _Level, shard: ShardId, position: int, key: bytes, revision: int | None) -> None:
    if revision is not None:
        level.history.append((shard, position, key, revision))
        return
    part = level.reads.get(shard)
    if part is None:
        part = level.reads[shard] = ([], [])
    part[0].append(position)
    part[1].append(key)


def _revision_of(_context: Context, op: Any, _key: bytes, where: str) -> int | None:
    """A read is only its revision."""
    return None if op.revision is None else bodies.check_revision(op.revision, f"{where}.revision")


_PACKERS: dict[type, tuple[int, Callable[[Context, Any, bytes, str], Any]]] = {
    **WRITES,
    bodies.JsonGet: (GET, _revision_of),
    bodies.PackedGet: (GET, _revision_of),
}


class _Part(NamedTuple):
    """Writes, or keys to read, of one shard, with their positions in the request."""

    shard: ShardId
    positions: list[int]
    members: list[Any]
    first_index: int = 0
    """Of its first write among the request's writes of this shard."""

    def after(self, count: int) -> _Part:
        return _Part(self.shard, self.positions[count:], self.members[count:], self.first_index + count)


class _Run:
    """A batch in progress."""

    __slots__ = (
        "all_replayed",
        "clock_ms",
        "clocks",
        "context",
        "deadline",
        "has_written",
        "identity",
        "next_level",
        "plan",
        "reply",
        "request",
        "shards",
        "waiting",
        "written",
    )

    def __init__(
        self, context: Context, request: Request, identity: commands.Identity | None, plan: Plan
    ) -> None:
        self.context = context
        self.request = request
        self.reply = ResultsAnswer(context, request)
        self.identity = identity
        self.plan = plan
        self.deadline = context.deadline(request)
        self.next_level = 0
        self.waiting = 0
        self.written: dict[ShardId, int] = {}
        """Writes of each shard in the levels before: the index of its next one in the request."""
        self.has_written = False
        self.all_replayed = True
        self.clock_ms = 0
        self.clocks: dict[ShardId, int] = {}
        """Of the shards that were read: by them it is known for how long a key has yet to live."""
        self.shards: set[ShardId] = set()

    def start(self) -> None:
        identity = self.identity
        if identity is not None and identity.body_hash is not None:
            self.context.answer_by(self.request, self.mark_and_run(identity))
        else:
            self.run_levels()

    async def mark_and_run(self, identity: commands.Identity) -> None:
        await mark_body(self.context, identity, self.deadline)
        self.run_levels()

    def run_levels(self) -> None:
        """Run levels until one has to wait; after the last one, answer."""
        levels = self.plan.levels
        while self.waiting == 0:
            if self.next_level == len(levels):
                self.answer()
                return
            level = levels[self.next_level]
            self.next_level += 1
            # One more than there are parts, so that parts done at once don't start the next level here.
            self.waiting = 1 + len(level.writes) + len(level.reads)
            self.waiting += min(len(level.history), HISTORY_READS_MAX)
            self.run(level)
            self.waiting -= 1

    def run(self, level: _Level) -> None:
        for shard, (positions, ops) in level.writes.items():
            first_index = self.written.get(shard, 0)
            self.written[shard] = first_index + len(ops)
            self.write(_Part(shard, positions, ops, first_index), len(ops))
        for shard, (positions, keys) in level.reads.items():
            self.go_on(self.read, _Part(shard, positions, keys), len(keys))
        history = iter(level.history)
        for _ in level.history[:HISTORY_READS_MAX]:
            self.read_history(history)

    def write(self, part: _Part, count: int) -> None:
        """Send the first `count` ops of the part."""
        identity, ops = self.identity, part.members[:count]
        if identity is not None:
            identity = msgspec.structs.replace(identity, first_index=part.first_index)
        self.has_written = True
        done = partial(self.write_done, part, count)
        if self.plan.has_leases and any(map(lease_of, ops)):
            leases.write_attached_then(self.context, part.shard, ops, identity, self.deadline, done)
            return
        command = commands.encode(identity, ops)
        self.context.router.write_then(part.shard, command, identity is not None, self.deadline, done)

    def write_done(self, part: _Part, count: int, answer: Answer | None, error: BaseException | None) -> None:
        if answer is not None:
            self.shards.add(part.shard)
            self.clock_ms = answer.clock_ms
            self.all_replayed = self.all_replayed and answer.result.replayed
            for position, result in zip(part.positions[:count], answer.result.results, strict=True):
                self.plan.outcomes[position] = result
            self.reply.add(sum(map(value_bytes, answer.result.results)))
            self.go_on(self.write, part.after(count), count)
        elif fits := fitting_count(error):
            self.go_on(self.write, part, fits)
        else:
            self.all_replayed = False
            self.fail(part, error)

    def read(self, part: _Part, count: int) -> None:
        """Ask for the first `count` keys of the part."""
        query, done = ("gets", part.members[:count]), partial(self.read_done, part, count)
        self.context.router.read_then(part.shard, query, "linearizable", self.deadline, done)

    def read_done(
        self, part: _Part, count: int, answer: ReadAnswer | None, error: BaseException | None
    ) -> None:
        if answer is not None:
            self.take_items(part.positions[:count], answer.value, answer)
            self.go_on(self.read, part.after(count), count)
        elif fits := fitting_count(error):
            self.go_on(self.read, part, fits)
        else:
            self.fail(part, error)

    def go_on(self, send: Callable[[_Part, int], None], rest: _Part, count: int) -> None:
        """A part whose values are too large for one answer of its shard is sent piece by piece."""
        if not rest.positions:
            self.part_done()
        elif (refusal := self.reply.refusal()) is not None:
            self.fail(rest, refusal)
        else:
            send(rest, count)

    def read_history(self, history: Iterator[tuple[ShardId, int, bytes, int]]) -> None:
        """Ask for the next of the reads at a revision; its answer starts the one after it."""
        for shard, position, key, revision in history:
            refusal = self.reply.refusal()
            if refusal is None:
                query, done = ("get", key, revision), partial(self.history_done, history, position)
                self.context.router.read_then(shard, query, "linearizable", self.deadline, done)
                return
            self.plan.outcomes[position] = refusal
        self.part_done()

    def history_done(
        self,
        history: Iterator[tuple[ShardId, int, bytes, int]],
        position: int,
        answer: ReadAnswer | None,
        error: BaseException | None,
    ) -> None:
        if answer is None:
            self.plan.outcomes[position] = error
        else:
            self.take_items([position], [answer.value], answer)
        self.context.call_soon(self.read_history, history)

    def take_items(self, positions: list[int], items: list[Any], answer: ReadAnswer) -> None:
        self.shards.add(answer.shard)
        self.clock_ms = self.clocks[answer.shard] = answer.clock_ms
        byte_count = sum(len(item[0]) for item in items if item)
        refusal = self.reply.refusal(byte_count)
        if refusal is None:
            self.reply.add(byte_count)
        for position, item in zip(positions, items, strict=True):
            self.plan.outcomes[position] = refusal or item

    def fail(self, part: _Part, error: BaseException | None) -> None:
        for position in part.positions:
            self.plan.outcomes[position] = error
        self.part_done()

    def part_done(self) -> None:
        self.waiting -= 1
        if self.waiting == 0:
            self.run_levels()

    def answer(self) -> None:
        if len(self.shards) == 1:
            self.request.shard = next(iter(self.shards))
        head = self.context.head(self.request, self.clock_ms)
        if self.has_written and self.all_replayed:
            head += b"Idempotency-Replayed: true\r\n"
        self.reply.send({"results": self.results()}, len(self.plan.outcomes), head)

    def results(self) -> Iterator[dict[str, Any]]:
        plan = self.plan
        is_msgpack = api.wants_msgpack(self.request.headers)
        counts: dict[tuple[int, int], int] = {}
        for position, (code, outcome) in enumerate(zip(plan.codes, plan.outcomes, strict=True)):
            if code == commands.PUT and type(outcome) is list and outcome[0] == 0 and outcome[4] is None:
                status = 201 if outcome[3] else 200
                fields = {
                    "status": status,
                    "revision": outcome[1],
                    "version": outcome[2],
                    "created": outcome[3],
                }
            elif code == GET and outcome is not None and not isinstance(outcome, BaseException):
                key, deadline_ms, status = plan.keys[position], outcome[-1], 200
                fields = {"status": status, **item_fields(outcome, is_msgpack, key), "ttl_ms": None}
                if deadline_ms is not None:
                    fields["ttl_ms"] = ttl_ms(deadline_ms, self.clocks[self.context.shard_of(key)])
            else:
                fields = _fields(code, outcome, is_msgpack)
                status = fields["status"]
            yield fields
            counts[code, status] = counts.get((code, status), 0) + 1
        for (code, status), count in counts.items():
            self.context.metrics.requests.of(_NAMES[code], str(status)).value += count


_NAMES = {commands.PUT: "put", GET: "get", commands.DELETE: "delete", commands.INCR: "incr"}


def _fields(code: int, outcome: Any, is_msgpack: bool) -> dict[str, Any]:
    """The result of a write, or of a get without an item, as the single request would have answered it."""
    if isinstance(outcome, BaseException):
        return failure_fields(outcome)
    if code == GET:
        return {"status": 404}
    refusal = error_of(outcome)
    if refusal is not None:
        return failure_fields(refusal)
    if code == commands.PUT:
        return {"status": 201 if outcome[3] else 200, **put_fields(outcome, is_msgpack)}
    if code == commands.DELETE:
        return {"status": 200, **delete_fields(outcome, is_msgpack)}
    return {"status": 200, "value": outcome[2], "revision": outcome[1]}


def batch(context: Context, request: Request, query: api.Query) -> None:
    check_batch_bytes(context, request)
    plain = plain_ops(context, request)
    if plain is not None:
        identity = context.identity(request)
        if identity is None or identity.body_hash is None:
            puts = PutRun(context, request, identity, plain)
            if not _is_elsewhere(context, request, puts.parts):
                puts.start()
            return
    ops, shards_acked = bodies.batch_body(request.headers, request.body)
    check_ops_count(context, len(ops))
    identity = context.identity(request)
    if shards_acked is not None:
        acknowledge(context, request, identity, shards_acked)
        return
    plan = plan_of(context, ops, request.caller)
    shards = {shard for level in plan.levels for part in (level.writes, level.reads) for shard in part}
    if not _is_elsewhere(context, request, shards):
        _Run(context, request, identity, plan).start()


def check_batch_bytes(context: Context, request: Request) -> None:
    most = context.limits.batch_bytes_max
    if len(request.body) > most:
        raise api.too_large("the body", "batch_bytes_max", most, len(request.body))


def check_ops_count(context: Context, count: int) -> None:
    most = context.limits.batch_ops_max
    if count > most:
        raise TooLarge(
            f"the batch has {count} operations, batch_ops_max is {most}",
            limit="batch_ops_max",
            max=most,
            size=count,
        )


def _is_elsewhere(context: Context, request: Request, shards: Collection[ShardId]) -> bool:
    """Whether another node has been named for all of the batch."""
    return len(shards) == 1 and context.is_elsewhere(request, next(iter(shards)), redirect=False)
