"""Takes an item from a work queue, and waits for one if there is none.

The takes that wait for one queue at one node form a *line*. The line watches the queue's summary with a
single long poll, and lets only as many takes write to the log as there are items. So a put causes at most one
futile write at each node, however many workers wait.

If a caller leaves while its take is written, the item is given back at once. If this node cannot do that, or
never learns the outcome, the item comes back after its TTL.
"""

from __future__ import annotations

from itertools import islice
from typing import Final, NamedTuple

from kvstore import levels
from kvstore.base.runtime.promises import Promise, settled, sleep, spawn
from kvstore.errors import InvalidArgument, ItemLost, KvError, OutcomeUnknown, Overloaded
from kvstore.node.replication.calls import ReadAnswer
from kvstore.service.backend import Backend
from kvstore.service.coordination.queues import Queue, Token, result_of
from kvstore.service.guard import check_duration
from kvstore.store.kv.ops import Item
from kvstore.store.kv.queries import Wait
from kvstore.store.ops import INT64_MAX
from kvstore.store.queues import ops
from kvstore.store.queues.layout import Summary, decoded
from kvstore.store.results import OK, REFUSED

WAIT_MS_MAX: Final = 60_000
"""The longest time for which a take may wait for an item. A shard refuses a request as too old after half a
session's lifetime, so this must be far below that time."""
ANSWER_S: Final = 5.0
"""The time that a request gets, after its wait has ended, to finish and answer."""
LOOK_S: Final = 5.0
"""The longest time of one long poll for new items. If all waiting takes of a queue have left, the node stops
watching that queue when the current poll returns."""
PINNED_S: Final = 0.1
"""How long waiting takes pause while the only available items are locked by prepared transactions."""


class Delivery(NamedTuple):
    token: Token
    value: bytes
    deliveries: int


class Lines:
    """The takes that wait at this node, in one line for each queue."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._lines: dict[bytes, dict[Taking, None]] = {}
        """Maps the key of each queue's summary to its waiting takes, in the order of their arrival."""
        self.waiting_count = 0

    def join(self, key: bytes, taking: Taking) -> None:
        if self.waiting_count >= self._backend.router.waits_max:
            detail = f"{self.waiting_count} takes wait on this node already"
            raise Overloaded(detail, limit="waiting_reads_max", retry_after=1)
        is_new = key not in self._lines
        line = self._lines.setdefault(key, {})
        line[taking] = None
        self.waiting_count += 1

        def leave(_: object) -> None:
            del line[taking]
            self.waiting_count -= 1

        taking.outcome.on_done(leave)
        if is_new:
            spawn(self._serve(key, line))

    async def _serve(self, key: bytes, line: dict[Taking, None]) -> None:
        try:
            futile_count = 0
            while line:
                count = await self._ready_count(key, line)
                takings = list(islice(line, count))
                await settled([spawn(taking.attempt()) for taking in takings])
                futile_count = futile_count + 1 if all(taking.has_met_pins for taking in takings) else 0
                if futile_count > 2:
                    await sleep(self._backend.runtime, PINNED_S)
        except Exception as error:  # noqa: BLE001 - passed on to the callers
            del self._lines[key]
            for taking in list(line):
                taking.outcome.fail(error)
        else:
            del self._lines[key]

    async def _ready_count(self, key: bytes, line: dict[Taking, None]) -> int:
        """Wait until the queue may have items, and return how many takes should try."""
        router, now = self._backend.router, self._backend.runtime.now
        known_revision, wait_s = INT64_MAX, 0.0
        while line:
            read: Promise[ReadAnswer[Item | None]] = Promise()
            query, until = Wait(key, known_revision), now() + wait_s
            router.wait_then(router.shard_of(key), query, until, until + ANSWER_S, read.settle, key)
            answer = await read
            item = answer.value
            summary = decoded(item.value if item else None, Summary) or Summary(0, 0)
            clock_ms = max(answer.clock_ms, router.clock_of(answer.shard) or 0)
            if count := max(0, summary.fresh_count) + summary.may_have_due(clock_ms):
                return count
            known_revision = item.revision if item else 0
            wait_s = min(LOOK_S, (summary.floor_ms - clock_ms) / 1000) if summary.hold_count else LOOK_S
        return 0


class Taking:
    """One request for an item. The port must call `abandon` if its caller disconnects during `run`."""

    def __init__(
        self, lines: Lines, queue: Queue, ttl_ms: int, wait_ms: int, deliveries_max: int = 0
    ) -> None:
        check_duration(ttl_ms, "the ttl", ops.TTL_MS_MIN, ops.TTL_MS_MAX)
        check_duration(wait_ms, "the wait", 0, WAIT_MS_MAX)
        self._lines = lines
        self._queue = queue
        self._op = ops.Take(queue.name, queue.backend.fresh_bytes(ops.SECRET_BYTES), ttl_ms)
        if deliveries_max or queue.backend.router.level >= levels.JOB_QUEUES:
            queue.backend.guard.check_level(levels.JOB_QUEUES, "max_deliveries")
            self._op = ops.TakeInTurn(queue.name, self._op.secret, ttl_ms, deliveries_max)
        self._waits = wait_ms > 0
        self.has_met_pins = False
        """Whether the last attempt found no item while prepared transactions were about to change the
        queue."""
        wait_s, started_s = wait_ms / 1000, queue.context.started_s
        timeout_s = queue.context.timeout_s or wait_s + ANSWER_S
        # If the caller's timeout is too short for the whole wait, stop waiting early, so that time is left
        # for a last attempt to take an item.
        self._wait_until = started_s + min(wait_s, max(timeout_s - ANSWER_S, timeout_s / 2))
        self._deadline = started_s + timeout_s
        self._has_tried = self._is_writing = self._is_over = self._is_abandoned = False
        self.outcome: Promise[Delivery | None] = Promise()

    async def run(self) -> Delivery | None:
        """Return an item, or None if none came in time. The first attempt is made at once, even if other
        takes are already waiting. The request may be a retry whose earlier try has already taken an item, and
        then it must not wait for another."""
        await self.attempt()
        if self.has_met_pins and not self._waits:
            await self._queue.until_decided(self._deadline)
            await self.attempt()
        runtime = self._queue.backend.runtime
        if not self.outcome.is_done:
            left_s = self._wait_until - runtime.now()
            if left_s <= 0:
                return None
            self._lines.join(self._queue.keys.summary, self)
            timer = runtime.call_later(left_s, self._end_wait)
            self.outcome.on_done(lambda _: timer.cancel())
        return await self.outcome

    async def withdraw(self) -> None:
        """Cancel an earlier take that had the same session and sequence number, and give back its item.

        It works by sending the take again. If the earlier take was applied, the shard returns the same item.
        If not, this call takes an item and gives it back, so that the earlier take counts as a duplicate
        should it arrive late."""
        queue = self._queue
        if queue.context.identity is None:
            raise InvalidArgument("withdraw needs the KV-Session and KV-Sequence of the take")
        answer = await queue.write_once(self._op, self._deadline)
        if answer.code == REFUSED:
            return
        taken = result_of(answer, ops.Take)
        # First give the item back as undelivered, so that its count of deliveries does not rise. The shard
        # refuses that if a retry of the take has renewed the hold. Then give the item back in the normal way.
        for is_undelivered in (True, False):
            undo = ops.GiveBack(queue.name, taken.item_id, taken.secret, 0, is_undelivered)
            if (await queue.write(undo, None, self._deadline)).code == OK:
                return

    def abandon(self) -> None:
        self._is_abandoned = True
        self._end_wait()

    def _end_wait(self) -> None:
        self._is_over = True
        if not self._is_writing:
            self.outcome.resolve(None)

    async def attempt(self) -> None:
        """Try once to take an item, and settle `outcome` unless the request goes on waiting."""
        if self.outcome.is_done:
            return
        self._is_writing = True
        try:
            delivery = await self._take()
        except Exception as error:  # noqa: BLE001 - passed on to the caller
            self.outcome.fail(error)
            return
        self._is_writing = False
        if delivery is not None or self._is_over:
            self.outcome.resolve(delivery)

    async def _take(self) -> Delivery | None:
        queue = self._queue
        if self._has_tried:
            queue.backend.guard.authenticate_again(queue.context)
            queue.context.caller.queue(queue.name)
        self._has_tried = True
        answer = await queue.write_once(self._op, self._deadline)
        while answer.first == ops.TAKE_AGAIN and not self._is_over:
            answer = await queue.write_once(self._op, self._deadline)
        self.has_met_pins = answer.first == ops.TAKE_PINNED
        if answer.code == REFUSED:
            return None
        taken = result_of(answer, ops.Take)
        token, [value] = Token(taken.item_id, taken.secret), taken.item
        is_own = taken.secret == self._op.secret
        try:
            if not is_own and not self._is_abandoned:
                # This request is a retry, and an earlier try took the item. The node that handled that try
                # may give the item back because its caller has left. Renewing the hold prevents that.
                await queue.extend(token, self._deadline)
                queue.last = answer
            if value is None:
                value = await queue.read(queue.keys.item(token.item_id), self._deadline)
        except ItemLost:
            raise
        except KvError as error:
            raise OutcomeUnknown(f"an item was taken, and comes back after its TTL: {error}") from error
        if self._is_abandoned:
            if is_own:
                undo = ops.GiveBack(queue.name, *token, 0, True)
                queue.write(undo, None, queue.backend.runtime.now() + ANSWER_S)
            return None
        if value is None:
            raise ItemLost("the item that this request had taken is gone")
        return Delivery(token, value, taken.deliveries)
