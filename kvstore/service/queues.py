"""Work queues: what a caller can do with one. `store/queues/` keeps them, and `queue_takes.py` waits."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from kvstore.base.encoding import api
from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.core.backup.changes import clocks_by_key
from kvstore.errors import InvalidArgument, ItemLost, KvError, NotApplied, OutcomeUnknown
from kvstore.node.replication.calls import Answer, ReadAnswer
from kvstore.reserved import QUEUES
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.guard import check_duration
from kvstore.service.scans import Freshness, KeyRange, Scan
from kvstore.store import commands
from kvstore.store.kv.queries import CountKeys, GetNewest
from kvstore.store.ops import BaseOp, R
from kvstore.store.queues import layout, ops
from kvstore.store.queues.layout import Layout, Summary
from kvstore.store.results import Ok, foreign_result, require_ok
from kvstore.store.standby.queries import FindStandby, StandbyAnswer
from kvstore.store.standby.state import FOLLOWING, HOME_KEY, ledger_of, standby_of

LISTED_MAX: Final = 100
"""The most queues in one page of a listing."""
RETURNED_COUNTED_MAX: Final = 10_000
"""At most this many items whose hold has ended are counted as returned. Further ones count as held."""


class Counts(NamedTuple):
    name: str
    waiting: int
    held: int


class Token(NamedTuple):
    """Names one delivery of an item."""

    item_id: int
    secret: bytes

    def __str__(self) -> str:
        return f"{self.item_id}-{self.secret.hex()}"

    @staticmethod
    def parsed(text: str) -> Token:
        number, _, secret = text.partition("-")
        try:
            token = Token(int(number), bytes.fromhex(secret))
        except ValueError:
            token = Token(0, b"")
        if len(token.secret) != ops.SECRET_BYTES or token.item_id > api.INT64_MAX:
            raise ItemLost("this is not a token that a take has given out")
        return token


class Queues:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def open(self, context: Context, name: bytes) -> Queue:
        self._authorize(context, name)
        if not name:
            raise InvalidArgument("the name of a queue must have at least one byte")
        queue = Queue(self._backend, context, name)
        self._backend.route(context, self._backend.router.shard_of(queue.keys.summary))
        return queue

    async def page(self, context: Context, prefix: bytes, after: bytes) -> tuple[list[Counts], bool]:
        """Return the queues that follow the name `after`, and whether there are more."""
        self._authorize(context, prefix)
        start = Layout(after).summary + b"\x00" if after else b""
        summaries = KeyRange.of(Layout(prefix).summary.removesuffix(b"}"), start)
        scan = Scan(self._backend, context, summaries, Freshness(), (), keys_only=False)
        found = await gather(
            spawn(Queue(self._backend, context, layout.name_in(row.key)).counted(row.value))
            for row in await scan.page(LISTED_MAX)
        )
        return found, scan.has_more

    def _authorize(self, context: Context, name: bytes) -> None:
        if len(name) > ops.NAME_BYTES_MAX:
            raise api.too_large("the name of a queue", "queue_name_bytes_max", ops.NAME_BYTES_MAX, len(name))
        text = name.decode("utf-8", "surrogateescape")
        if not text.isprintable():
            raise InvalidArgument(f"the name of a queue must be printable text in UTF-8, got {text!a}")
        context.caller.queue(name)
        self._backend.guard.check_reserved(QUEUES, "queues")


class Queue:
    """One queue, for a request that is authorized to use it."""

    def __init__(self, backend: Backend, context: Context, name: bytes) -> None:
        self.backend = backend
        self.context = context
        self.name = name
        self.keys = Layout(name)
        self.last: Answer | None = None
        """The answer to the latest write."""

    async def put(self, value: bytes) -> int:
        """Append an item, and return its id."""
        self.backend.guard.check_bytes("the item", "value_bytes_max", len(value))
        return result_of(await self.write_once(ops.Enqueue(self.name, value)), ops.Enqueue).item_id

    async def extend(self, token: Token, deadline: float) -> int:
        """Hold the item for another TTL, and return that. Raises: ItemLost."""
        self.last = await self.write(ops.Extend(self.name, *token), None, deadline)
        return result_of(self.last, ops.Extend).ttl_ms

    async def acknowledge(self, token: Token) -> None:
        """Raises: ItemLost."""
        result_of(await self.write_once(ops.Acknowledge(self.name, *token)), ops.Acknowledge)

    async def give_back(self, token: Token, delay_ms: int) -> None:
        """Raises: ItemLost."""
        check_duration(delay_ms, "the delay", 0, ops.DELAY_MS_MAX)
        result_of(await self.write_once(ops.GiveBack(self.name, *token, delay_ms, False)), ops.GiveBack)

    async def delete(self) -> int:
        """Delete all items, in as many ops as that takes, and return their number."""
        identity, count, number = self.context.identity, 0, 0
        while True:
            numbered = identity and identity.numbered([number])
            try:
                self.last = await self.write(ops.Purge(self.name), numbered, self.context.deadline)
                result = result_of(self.last, ops.Purge)
            except KvError as error:
                if count and isinstance(error, NotApplied):
                    raise OutcomeUnknown(f"only {count} items are deleted: {error}", deleted=count) from error
                raise
            count, number = count + result.count, number + 1
            if not result.has_more:
                return count

    async def counts(self) -> Counts:
        self.backend.activity.note(self.keys.summary, False)
        return await self.counted(await self.read(self.keys.summary, self.context.deadline))

    async def counted(self, stored: bytes | None) -> Counts:
        """Count the items of the summary `stored`. One whose hold has run out is waiting again."""
        summary, router = layout.decoded(stored, Summary) or Summary(0, 0), self.backend.router
        key, returned = self.keys.summary, 0
        if summary.hold_count:
            shard, deadline = router.shard_of(key), self.context.deadline
            clock_ms = await self._clock_ms()
            if summary.may_have_due(clock_ms):
                due = (self.keys.due(summary.floor_ms), self.keys.due(clock_ms + 1))
                query = CountKeys(*due, {"limit": RETURNED_COUNTED_MAX})
                answer = await router.read(shard, query, "linearizable", deadline, key=key)
                returned = min(answer.value.count, summary.hold_count)
        name = self.name.decode("utf-8", "replace")
        return Counts(name, summary.fresh_count + returned, summary.hold_count - returned)

    async def _clock_ms(self) -> int:
        """The clock that the holds' deadlines refer to. At a standby it is the source's, at the last cut."""
        router, deadline = self.backend.router, self.context.deadline

        def ask(key: bytes) -> Promise[ReadAnswer[StandbyAnswer]]:
            return router.read(router.shard_of(key), FindStandby(), "linearizable", deadline, key=key)

        own = await ask(self.keys.summary)
        if standby_of(own.value.standby).phase == FOLLOWING:
            ledger = ledger_of((await ask(HOME_KEY)).value.ledger)
            if ledger is not None and ledger.cut is not None:
                return clocks_by_key(ledger.cut.clocks())(self.keys.summary)
        return max(own.clock_ms, router.clock_of(own.shard) or 0)

    async def read(self, key: bytes, deadline: float) -> bytes | None:
        router = self.backend.router
        answer = await router.read(router.shard_of(key), GetNewest(key), "linearizable", deadline, key=key)
        return None if answer.value is None else answer.value.value

    async def write_once(self, op: ops.QueueOp[Ok], deadline: float | None = None) -> Answer:
        self.last = await self.write(op, self.context.identity, deadline or self.context.deadline)
        return self.last

    def write(
        self, op: ops.QueueOp[Ok], identity: commands.RequestIdentity | None, deadline: float
    ) -> Promise[Answer]:
        router, key = self.backend.router, self.keys.summary
        self.backend.activity.note(key, True)
        may_repeat = identity is not None or isinstance(op, ops.Extend)
        return router.write(router.shard_of(key), commands.encode(identity, (op,)), may_repeat, deadline, key)


def result_of(answer: Answer, op: type[BaseOp[R]]) -> R:
    """Raises: the error that the result stands for, or IdempotencyMismatch if it is another op's."""
    result = require_ok(answer.first)
    kind: type[R] = op.RESULT
    if len(result) != len(kind.__struct_fields__):
        raise foreign_result()
    try:
        return msgspec.convert(result, kind, builtin_types=(bytes,))
    except msgspec.ValidationError:
        raise foreign_result() from None
