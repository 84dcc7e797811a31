"""Independent operations in one request, each with its own result.

Operations on the same key run in order; those on different keys do not. So a batch is cut into levels, which
run one after another, and no level both reads and writes a key. A level runs as one command and one query per
shard, all at the same time. A batch of only writes, or of only gets, has a single level.

If the request has a session or an idempotency key (its *identity*), each shard remembers the writes by their
index among the batch's writes to that shard. So a retried batch continues where the earlier attempt stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.access.caller import UNRESTRICTED, Caller
from kvstore.errors import Denied, InvalidArgument, TooLarge
from kvstore.node.replication.calls import Answer, ReadAnswer
from kvstore.runtime.promises import then
from kvstore.service.answer_budget import AnswerBytes
from kvstore.service.backend import Backend
from kvstore.service.bulk_puts import BulkPuts, KeyValue
from kvstore.service.context import Context, Done
from kvstore.service.key_ops import Get, Operation, Outcome, check_get, checked_write, outcome_of, value_bytes
from kvstore.store import commands
from kvstore.store.answer_size import fitting_count
from kvstore.store.kv.ops import Item
from kvstore.types import ShardId

HISTORY_READS_MAX: Final = 32
"""How many gets at a revision one batch runs at a time. Each is its own query, and may return a large
value."""


class BatchResult:
    __slots__ = ("clock_ms", "clocks", "held", "outcomes", "replayed")

    def __init__(self, count: int, held: AnswerBytes) -> None:
        self.outcomes: list[Outcome] = [None] * count
        self.held = held
        self.clock_ms = 0
        """The clock of the shard that answered last."""
        self.clocks: dict[ShardId, int] = {}
        """The clock of each shard that answered, needed to compute the remaining TTL of its items."""
        self.replayed: bool | None = None
        """Whether an earlier attempt had already applied all writes. None if the batch sent no write."""


class Batches:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def run_then(self, context: Context, ops: Sequence[Operation], done: Done[BatchResult]) -> None:
        """Run a batch. An op that is too large or lacks a grant fails while the others run. A malformed op
        fails the whole batch."""
        backend = self._backend
        if context.caller is not UNRESTRICTED:
            backend.guard.require_user(context)
        self.check_count(len(ops))
        run = _Run(backend, context, ops, done)
        levels = run.levels = _plan(backend, context.caller, ops, run.result.outcomes)
        shards = {*levels[0].writes, *levels[0].reads}
        for level in levels[1:]:
            shards.update(level.writes, level.reads)
        if len(shards) == 1:
            backend.route(context, *shards)
            context.shard = None
        run.start()

    def try_puts_then(
        self, context: Context, puts: Sequence[KeyValue], done: Callable[[BulkPuts], None]
    ) -> bool:
        """Run puts without options faster than `run_then`. Returns False, and does nothing, if any of them
        might be refused; the caller then uses `run_then`, which reports why."""
        return BulkPuts().start(self._backend, context, puts, done)

    def check_count(self, count: int) -> None:
        """Refuse a batch with too many operations. A port may call this early, before it converts them."""
        self._backend.guard.check_count("the batch", "batch_ops_max", count, "operations")

    def acknowledge(self, context: Context, shards: Sequence[int]) -> None:
        """Tell `shards` to delete the session's stored results that the client has received. The writes that
        say so are not awaited. If one fails, the results are deleted when the session expires."""
        self._backend.guard.require_user(context)
        router, identity, deadline = self._backend.router, context.identity, context.deadline
        if identity is None or identity.body_hash is not None:
            raise InvalidArgument("$.shards is for what KV-Session and KV-Acked-Below acknowledge")
        known = router.shards()
        for shard in shards:
            if shard not in known:
                raise InvalidArgument(f"$.shards names {shard}; shards are 0 to {len(known) - 1}")
        command = commands.encode(identity, ())
        for shard in dict.fromkeys(shards):
            router.write_then(ShardId(shard), command, True, deadline, lambda answer, error: None)


class _Level:
    """Ops that run at the same time, by shard, with their positions in the batch."""

    __slots__ = ("history", "reads", "writes")

    def __init__(self) -> None:
        self.writes: dict[ShardId, tuple[list[int], list[Any]]] = {}
        self.reads: dict[ShardId, tuple[list[int], list[Any]]] = {}
        self.history: list[tuple[ShardId, int, Get]] = []
        """Gets at a revision, each with its shard and position."""


def _plan(
    backend: Backend, caller: Caller, ops: Sequence[Operation], outcomes: list[Outcome]
) -> list[_Level]:
    """Check the ops and cut them into levels. The errors of refused ops go into `outcomes`."""
    guard, shard_of = backend.guard, backend.router.shard_of
    key_bytes_max, is_restricted = backend.limits.key_bytes_max, caller is not UNRESTRICTED
    kinds = set(map(type, ops))
    is_mixed = Get in kinds and len(kinds) > 1
    latest: dict[bytes, tuple[int, bool]] = {}
    levels = [level := _Level()]
    byte_count = 0
    for position, op in enumerate(ops):
        key = op.key
        member: Any = key
        try:
            if not isinstance(op, Get):
                member = checked_write(guard, caller, op, f"$.ops[{position}].")
                byte_count += len(getattr(op, "value", b""))
            elif is_restricted or op.revision is not None or not 0 < len(key) <= key_bytes_max:
                check_get(guard, caller, op, f"$.ops[{position}].")
        except (TooLarge, Denied) as error:
            outcomes[position] = error
            continue
        byte_count += len(key)
        is_write = member is not key
        if is_mixed:
            number, was_write = latest.get(key, (0, is_write))
            number += was_write != is_write
            latest[key] = (number, is_write)
            if number == len(levels):
                levels.append(_Level())
            level = levels[number]
        shard = shard_of(key)
        if type(op) is Get and op.revision is not None:
            level.history.append((shard, position, op))
            continue
        parts = level.writes if is_write else level.reads
        part = parts.get(shard)
        if part is None:
            parts[shard] = ([position], [member])
        else:
            part[0].append(position)
            part[1].append(member)
    guard.check_bytes("the batch", "batch_bytes_max", byte_count)
    return levels


class _Part(NamedTuple):
    """The writes to one shard, or the keys to read from it, with their positions in the batch."""

    shard: ShardId
    positions: list[int]
    members: list[Any]
    first_index: int = 0
    """The index of the first write among all writes of the batch to this shard."""

    def after(self, count: int) -> _Part:
        return _Part(self.shard, self.positions[count:], self.members[count:], self.first_index + count)


class _Run:
    """A batch in progress."""

    def __init__(
        self, backend: Backend, context: Context, ops: Sequence[Operation], done: Done[BatchResult]
    ) -> None:
        self.backend = backend
        self.context = context
        self.ops = ops
        self.done = done
        self.identity = context.identity
        self.deadline = context.deadline
        self.result = BatchResult(len(ops), AnswerBytes(backend.answers))
        self.levels: list[_Level] = []
        self.next_level = 0
        self.waiting = 0
        self.written: dict[ShardId, int] = {}
        """The number of writes to each shard in the levels that have started."""

    def start(self) -> None:
        if self.identity is None or self.identity.body_hash is None:
            self.run_levels()
        else:
            then(self.backend.record_body_hash(self.identity, self.deadline), self.on_hash_recorded)

    def on_hash_recorded(self, _: None, error: BaseException | None) -> None:
        if error is None:
            self.run_levels()
        else:
            self.done(None, error)

    def run_levels(self) -> None:
        """Run levels until one has to wait. After the last one, report the result."""
        while self.waiting == 0:
            if self.next_level == len(self.levels):
                if len(self.result.clocks) == 1:
                    [self.context.shard] = self.result.clocks
                self.done(self.result, None)
                return
            level = self.levels[self.next_level]
            self.next_level += 1
            # The extra 1 keeps a part that finishes synchronously from starting the next level too early.
            self.waiting = 1 + len(level.writes) + len(level.reads)
            for shard, (positions, ops) in level.writes.items():
                first_index = self.written.get(shard, 0)
                self.written[shard] = first_index + len(ops)
                self.write(_Part(shard, positions, ops, first_index), len(ops))
            for shard, (positions, keys) in level.reads.items():
                self.go_on(self.read, _Part(shard, positions, keys), len(keys))
            if level.history:
                history, count = iter(level.history), min(len(level.history), HISTORY_READS_MAX)
                self.waiting += count
                for _ in range(count):
                    self.read_history(history)
            self.waiting -= 1

    def write(self, part: _Part, count: int) -> None:
        """Send the first `count` ops of the part."""
        identity = self.identity
        if identity is not None and part.first_index:
            identity = msgspec.structs.replace(identity, indexes=part.first_index)
        done = partial(self.on_written, part, count)
        self.backend.write_then(part.shard, part.members[:count], identity, self.deadline, done)

    def on_written(self, part: _Part, count: int, answer: Answer | None, error: BaseException | None) -> None:
        result = self.result
        if answer is not None:
            result.clock_ms = result.clocks[part.shard] = answer.clock_ms
            result.replayed = result.replayed is not False and answer.result.replayed
            ops, outcomes = self.ops, result.outcomes
            for position, each in zip(part.positions[:count], answer.result.results, strict=True):
                kind: Any = type(ops[position])
                outcome = outcomes[position] = outcome_of(kind, each) if type(each) is list else each
                if getattr(outcome, "prev", None):
                    result.held.add(value_bytes(outcome))
            if count < len(part.positions):
                self.go_on(self.write, part.after(count), count)
            else:
                self.on_part_done()
        elif fits := fitting_count(error):
            self.go_on(self.write, part, fits)
        else:
            result.replayed = False
            self.fail(part, error)

    def read(self, part: _Part, count: int) -> None:
        """Read the first `count` keys of the part."""
        query, done = ("gets", part.members[:count]), partial(self.on_read, part, count)
        self.backend.router.read_then(part.shard, query, "linearizable", self.deadline, done)

    def on_read(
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
        """Send the next `count` ops of `rest`, or finish if none are left. A shard's ops take several
        requests if the values that they return do not fit into one answer."""
        if not rest.positions:
            self.on_part_done()
        elif (refusal := self.result.held.refusal()) is not None:
            self.fail(rest, refusal)
        else:
            send(rest, count)

    def read_history(self, history: Iterator[tuple[ShardId, int, Get]]) -> None:
        """Start the next get at a revision. Its answer starts the one after it."""
        for shard, position, op in history:
            refusal = self.result.held.refusal()
            if refusal is None:
                query, done = ("get", op.key, op.revision), partial(self.on_history, history, position)
                self.backend.router.read_then(shard, query, "linearizable", self.deadline, done)
                return
            self.result.outcomes[position] = refusal
        self.on_part_done()

    def on_history(
        self,
        history: Iterator[tuple[ShardId, int, Get]],
        position: int,
        answer: ReadAnswer | None,
        error: BaseException | None,
    ) -> None:
        if answer is None:
            self.result.outcomes[position] = error
        else:
            self.take_items([position], [answer.value], answer)
        self.backend.runtime.call_soon(self.read_history, history)

    def take_items(self, positions: list[int], packed: list[Any], answer: ReadAnswer) -> None:
        result = self.result
        result.clock_ms = result.clocks[answer.shard] = answer.clock_ms
        items = [None if each is None else Item(*each) for each in packed]
        byte_count = sum(len(item.value or b"") for item in items if item)
        refusal = result.held.refusal(byte_count)
        if refusal is None:
            result.held.add(byte_count)
        for position, item in zip(positions, items, strict=True):
            result.outcomes[position] = refusal or item

    def fail(self, part: _Part, error: BaseException | None) -> None:
        for position in part.positions:
            self.result.outcomes[position] = error
        self.on_part_done()

    def on_part_done(self) -> None:
        self.waiting -= 1
        if self.waiting == 0:
            self.run_levels()
