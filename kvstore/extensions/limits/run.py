"""Charges the checks of one request in the shards that hold their counters.

If all counters of a check are in one shard, one op charges all of them or none. A check whose counters are
spread over several shards takes two steps:

1. Read all counters. If one refuses, that is the verdict, and nothing was charged.
2. Each shard evaluates its counters again and charges them. If one shard refuses now, the others refund.

So a race can refuse a request that had room, but never admits too much.

A request may have an identity: a session and a sequence number, which its retries repeat. Each shard then
stores its verdict of step 2, so a retry through any node gets the same answer. A retry ignores step 1 if an
earlier attempt reached step 2. A refund's identity is derived from the check's, so it is applied only once.

Refusals are normally not written to the Raft log. If a duplicate of the request may still be in flight, they
are written, and step 1 is skipped. Otherwise the duplicate could be charged after the caller was refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from kvstore.errors import OutcomeUnknown
from kvstore.extensions.limits.policies import MatchedCheck
from kvstore.limiter import algorithms
from kvstore.limiter.algorithms import Verdict
from kvstore.limiter.headers import PolicyVerdict, never_passes
from kvstore.node.replication.calls import Answer, Call, ReadAnswer, Shortcut
from kvstore.runtime.promises import Promise, sleep
from kvstore.runtime.scatter import Scatter
from kvstore.runtime.turns import Turns
from kvstore.service.backend import Backend
from kvstore.store import commands
from kvstore.store.counters.apply import newer_limit
from kvstore.store.counters.ops import Charge, ChargeResult, CounterVerdict, GiveBack, limit_of
from kvstore.store.counters.queries import CountersAnswer
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import OK, Result, error_of, foreign_result
from kvstore.types import ShardId
from kvstore.wire import api

REFUND_S: Final = 10.0
COUNTERS_PER_ROUND: Final = 1024
"""A request with more counters is sent in rounds, so that evaluating it does not block the event loop."""
ROUND_S: Final = 0.1
"""The longest wait for the previous round, so that a failed shard does not delay the other shards."""

T = TypeVar("T")
Answered = Callable[[], None]


def _logging_refusals(command: bytes) -> bytes:
    """Make the shard log refusals too, so that a delayed copy of the command gets the same refusal."""
    identity, ops = commands.decode(command)
    return commands.encode(identity, (msgspec.structs.replace(Charge(*op[1:]), is_kept=True) for op in ops))


REFUSE: Final = Shortcut(
    lambda replica, command, clock_ms: replica.machine.refusal(command, clock_ms),
    for_resend=_logging_refusals,
)
"""Lets a leader refuse charges from its applied state, without a log entry."""


class Outcome:
    """The result of one check."""

    __slots__ = (
        "at_ms",
        "check",
        "error",
        "is_allowed",
        "is_replayed",
        "is_spread",
        "limits",
        "shadows",
        "verdicts",
    )

    def __init__(self, check: MatchedCheck) -> None:
        counters = check.counters
        self.check = check
        self.is_allowed = True
        self.is_replayed = True
        self.is_spread = len(counters) > 1 and any(each.shard != counters[0].shard for each in counters)
        self.error: BaseException | None = None
        """Why the check has no verdict. A refusal by one shard is a verdict even if other shards failed."""
        self.limits = [counter.limit for counter in counters]
        """The limit that each counter was evaluated against. It may come from a newer policy than this node
        has."""
        self.verdicts: list[Verdict | None] = [None] * len(counters)
        """One for each counter. None if the shard replayed an attempt that was made under other policies."""
        self.at_ms: dict[ShardId, int] = {}
        """The clock of each shard when it evaluated the check."""
        self.shadows: Sequence[PolicyVerdict] = ()
        """What the shadow policies would have decided."""
        if check.is_refused:
            self.is_allowed = self.is_replayed = self.is_spread = False
            self.verdicts = [never_passes(limit) for limit in self.limits]

    @property
    def policy_verdicts(self) -> list[PolicyVerdict]:
        return [
            PolicyVerdict(counter.name, limit, verdict)
            for counter, limit, verdict in zip(self.check.counters, self.limits, self.verdicts, strict=True)
            if verdict is not None
        ]

    def numbers_in(self, shard: ShardId) -> Sequence[int]:
        """The indexes of the check's counters that are in this shard."""
        if not self.is_spread:
            return range(len(self.limits))
        return [number for number, counter in enumerate(self.check.counters) if counter.shard == shard]


class Run:
    """The checks of one request. Each is charged independently, and is known by its position in the request.

    `has_copies`: another copy of the request may arrive, even much later, and must get the same verdicts."""

    def __init__(
        self,
        backend: Backend,
        turns: Turns,
        checks: Sequence[MatchedCheck],
        deadline: float,
        identity: RequestIdentity | None = None,
        has_copies: bool = False,
    ) -> None:
        self._backend = backend
        self._turns = turns
        self._deadline = deadline
        self._identity = identity
        self._has_copies = has_copies
        self._outcomes = [Outcome(check) for check in checks]
        self._was_tried = False
        """True if an earlier attempt of this request may have charged some counters."""

    async def peek(self) -> list[Outcome]:
        """Evaluate the checks without charging them."""
        await self._read([each for each in self._outcomes if not each.check.is_refused])
        return self._outcomes

    async def charge(self, room_bytes: int) -> list[Outcome]:
        """Charge the checks. `room_bytes` is the memory that one policy's counters may use in one shard."""
        outcomes = self._outcomes
        spread = [outcome for outcome in outcomes if outcome.is_spread]
        if spread and not self._has_copies:
            await self._read(spread)
        shards: list[ShardId] = []
        ops, charged_spread = [], []
        for position, outcome in enumerate(outcomes):
            if outcome.error is not None or outcome.check.is_refused:
                continue
            if not (outcome.is_allowed or self._was_tried):
                continue
            if outcome.is_spread:
                outcome.is_allowed, outcome.at_ms = True, {}
                charged_spread.append(position)
            by_shard: dict[ShardId, Any] = {}
            for counter in outcome.check.counters:
                by_shard.setdefault(counter.shard, []).append(counter.packed)
            shards += by_shard
            is_kept = outcome.is_spread or self._has_copies
            for counters in by_shard.values():
                ops.append(Charge(outcome.check.cost, room_bytes, counters, position, is_kept))
        if len(ops) == 1:
            # Fast path for a single check in one shard: a `Scatter` would make it several percent slower.
            answered: Promise[None] = Promise()
            self._charge_in(shards[0], ops, 0, partial(answered.resolve, None))
            await answered
        else:
            await self._scatter(ops, shards, lambda op: len(op.counters), self._charge_in)
        for outcome in spread:
            if not outcome.is_allowed:
                outcome.error = None
        for position in charged_spread:
            outcome = outcomes[position]
            # With an identity, a retry can complete a check that failed halfway. Without one, it is undone.
            if not outcome.is_allowed or (outcome.error is not None and self._identity is None):
                self._undo(position, outcome)
        return outcomes

    # ---- sending to the shards -------------------------------------------------------------------

    async def _scatter(
        self,
        items: list[T],
        shards: list[ShardId],
        counters_of: Callable[[T], int],
        ask: Callable[[ShardId, list[T], int, Answered], None],
    ) -> None:
        """Pass each shard's items to `ask`, in chunks if there are many, and wait for all answers. `ask` also
        gets the index of the chunk's first item among the shard's items."""
        answered: Promise[list[None]] = Promise()
        scatter = Scatter(shards, answered.resolve)
        unsent = 0
        pause: Promise[None] | None = None

        def send(shard: ShardId, positions: list[int], first: int = 0) -> None:
            ask(shard, [items[each] for each in positions], first, partial(on_answer, positions))

        def on_answer(positions: list[int]) -> None:
            scatter.deliver(positions, [None] * len(positions))
            if pause is not None and scatter.missing == unsent:
                pause.resolve(None)

        if not items or sum(len(each.check.counters) for each in self._outcomes) <= COUNTERS_PER_ROUND:
            scatter.start(send)
        else:
            counts, chunks, unsent = [], [], len(items)
            for shard, positions in scatter.parts.items():
                for first, end, count in _divided(counters_of(items[each]) for each in positions):
                    counts.append(count)
                    chunks.append((shard, positions[first:end], first))
            for first, end, _ in _divided(counts):
                if scatter.missing > unsent:
                    await (pause := sleep(self._backend.runtime, ROUND_S))
                await self._turns.next()
                unsent -= sum(len(positions) for _, positions, _ in chunks[first:end])
                for chunk in chunks[first:end]:
                    send(*chunk)
        await answered

    # ---- reading ---------------------------------------------------------------------------------

    async def _read(self, outcomes: list[Outcome]) -> None:
        items = [(each, number) for each in outcomes for number in range(len(each.check.counters))]
        shards = [outcome.check.counters[number].shard for outcome, number in items]
        await self._scatter(items, shards, lambda _: 1, self._read_in)

    def _read_in(
        self, shard: ShardId, items: list[tuple[Outcome, int]], first: int, answered: Answered
    ) -> None:
        def on_read(answer: ReadAnswer | None, error: BaseException | None) -> None:
            if answer is None:
                for outcome, _ in items:
                    outcome.error = error
            else:
                found = CountersAnswer(*answer.value)
                self._was_tried = self._was_tried or found.is_known
                for (outcome, number), state in zip(items, found.states, strict=True):
                    limit = outcome.limits[number] = newer_limit(state, outcome.limits[number])
                    charge = algorithms.Charge(state, limit, outcome.check.cost)
                    verdict = outcome.verdicts[number] = algorithms.look(charge, answer.clock_ms)
                    outcome.is_allowed = outcome.is_allowed and verdict.allowed
                    outcome.at_ms[shard] = answer.clock_ms
            answered()

        counters = (outcome.check.counters[number] for outcome, number in items)
        identity = self._identity and msgspec.structs.astuple(self._identity)
        query = ("counters", [(each.group, each.subject) for each in counters], identity)
        self._backend.router.read_then(shard, query, "lease", self._deadline, on_read)

    # ---- charging --------------------------------------------------------------------------------

    def _charge_in(self, shard: ShardId, ops: list[Charge], first: int, answered: Answered) -> None:
        def on_charged(answer: Answer | None, error: BaseException | None) -> None:
            if answer is None:
                for op in ops:
                    self._outcomes[op.position].error = error
            else:
                for op, result in zip(ops, answer.result.results, strict=True):
                    outcome = self._outcomes[op.position]
                    outcome.is_replayed = outcome.is_replayed and answer.result.replayed
                    _take_result(outcome, shard, op.position, result)
            answered()

        identity = self._identity
        if first and identity is not None:
            # Continue the numbering of the ops across chunks. The shard detects duplicates by each op's
            # number, so a retry is recognised even if it is chunked differently.
            identity = msgspec.structs.replace(identity, indexes=identity.indexes + first)
        command, identified = commands.encode(identity, ops), identity is not None
        call = Call(shard, command, self._deadline, on_charged, identified=identified, shortcut=REFUSE)
        self._backend.router.dispatch(call)

    def _undo(self, position: int, outcome: Outcome) -> None:
        """Refund what some shards have charged for a check that was not admitted."""
        counters, cost = outcome.check.counters, outcome.check.cost
        identity = self._identity
        if identity is not None:
            parts = (identity.session, b"%d" % identity.sequence, b"%d" % position)
            identity = RequestIdentity(api.digest(16, b"give back", *parts), 0, principal=identity.principal)
        for shard, at_ms in outcome.at_ms.items():
            numbers = outcome.numbers_in(shard)
            charged = {
                each: verdict for each in numbers if (verdict := outcome.verdicts[each]) and verdict.allowed
            }
            if len(charged) == len(numbers):
                op = GiveBack(cost, at_ms, tuple(counters[number].packed for number in numbers))
                refund(self._backend, shard, op, identity)
                for number, verdict in charged.items():
                    remaining = verdict.remaining + cost
                    outcome.verdicts[number] = msgspec.structs.replace(verdict, remaining=remaining)


def refund(backend: Backend, shard: ShardId, op: GiveBack, identity: RequestIdentity | None) -> None:
    """Undo a charge, once per identity. This does not wait: a late or lost refund only means that fewer
    requests are admitted."""
    identity = identity or RequestIdentity(backend.runtime.rng.getrandbits(128).to_bytes(16, "big"), 0)
    command, deadline = commands.encode(identity, (op,)), backend.runtime.now() + REFUND_S
    backend.router.write_then(shard, command, True, deadline, lambda answer, error: None)


def _divided(counts: Iterable[int]) -> Iterator[tuple[int, int, int]]:
    """Cut `counts` into slices whose sum is at most `COUNTERS_PER_ROUND`. Yields start, end and sum."""
    first = end = total = 0
    for count in counts:
        if total and total + count > COUNTERS_PER_ROUND:
            yield first, end, total
            first, total = end, 0
        end, total = end + 1, total + count
    yield first, end, total


def _take_result(outcome: Outcome, shard: ShardId, position: int, result: Result) -> None:
    """Record the result of a charge. It may be replayed from an earlier attempt with other policies."""
    if result[0] != OK:
        outcome.error = error_of(result)
        return
    if len(result) <= len(CounterVerdict.__struct_fields__):  # Too short to hold a verdict.
        outcome.error = foreign_result()
        return
    charged = ChargeResult.of(result)
    if charged.position != position:
        outcome.error = OutcomeUnknown("the policies have changed since this request was first tried")
        return
    outcome.at_ms[shard] = charged.clock_ms
    for each in charged.verdicts:
        outcome.is_allowed = outcome.is_allowed and each.allowed
    numbers = outcome.numbers_in(shard)
    if len(numbers) != len(charged.verdicts):
        for number in numbers:
            outcome.verdicts[number] = None
        return
    for number, each in zip(numbers, charged.verdicts, strict=True):
        outcome.verdicts[number] = Verdict(
            each.allowed, each.remaining, each.retry_after_ms, each.reset_ms, each.delay_ms
        )
        if each.limit != outcome.limits[number].packed:
            outcome.limits[number] = limit_of(each.limit)
