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

A split may spread the counters of one op over two shards. Both ops then have the index of the original in the
session, so each child replays the parent's result, and takes from it the verdicts of its own counters.
"""

from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from kvstore.base.encoding import api
from kvstore.base.runtime.promises import Promise, gather, sleep, spawn
from kvstore.base.runtime.turns import Turns, detach
from kvstore.errors import KvError, OutcomeUnknown, ShardSealed
from kvstore.extensions.limits.leaderless import LeaderlessShards
from kvstore.extensions.limits.policies import MatchedCheck
from kvstore.node.replication.calls import Answer, Shortcut, WriteCall
from kvstore.node.replication.routing.parts import Part, ask_by_key
from kvstore.placement import ShardMap
from kvstore.rules.limits import algorithms
from kvstore.rules.limits.algorithms import Verdict
from kvstore.rules.limits.headers import PolicyVerdict, never_passes
from kvstore.rules.limits.limit import Limit
from kvstore.service.backend import Backend
from kvstore.store import commands
from kvstore.store.counters.apply import newer_limit
from kvstore.store.counters.ops import CHARGES, Charge, CounterVerdict, GiveBack, StrictCharge, limit_of
from kvstore.store.counters.queries import Counters
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import OK, Result, code_of, error_of, foreign_result
from kvstore.types import ShardId

REFUND_S: Final = 10.0
COUNTERS_PER_ROUND: Final = 1024
"""A request with more counters is sent in rounds, so that evaluating it does not block the event loop."""
ROUND_S: Final = 0.1
"""The longest wait for the previous round, so that a failed shard does not delay the other shards."""
_ONE_VERDICT_LENGTH: Final = 3 + len(CounterVerdict.__struct_fields__)

type Ask = Callable[[Part], Coroutine[Any, Any, None]]


def _logging_refusals(command: bytes) -> bytes:
    """Make the shard log refusals too, so that a delayed copy of the command gets the same refusal."""
    identity, ops = commands.decode(command)
    charges = (CHARGES[op[0]](*op[1:]) for op in ops)
    return commands.encode(identity, (msgspec.structs.replace(each, is_kept=True) for each in charges))


REFUSE: Final = Shortcut(
    lambda replica, command, clock_ms: replica.machine.refusal(command, clock_ms),
    for_resend=_logging_refusals,
)
"""Lets a leader refuse charges from its applied state, without a log entry."""


class Outcome:
    """The result of one check."""

    __slots__ = (
        "at_ms",
        "charged_in",
        "check",
        "error",
        "is_allowed",
        "is_replayed",
        "is_spread",
        "limits",
        "shadows",
        "shards",
        "verdicts",
    )

    def __init__(self, check: MatchedCheck, shard_map: ShardMap) -> None:
        counters = check.counters
        self.check = check
        self.is_allowed = True
        self.is_replayed = True
        self.shards: list[ShardId] = []
        self.limits: list[Limit] = []
        """The limit that each counter was evaluated against. It may come from a newer policy than this node
        has."""
        for counter in counters:
            self.shards.append(shard_map.shard_of(counter.home))
            self.limits.append(counter.limit)
        self.is_spread = len(counters) > 1 and len(set(self.shards)) > 1
        self.charged_in: tuple[ShardId, ...] = ()
        """For a spread check, the shards that have charged their counters."""
        self.error: BaseException | None = None
        """Why the check has no verdict. A refusal by one shard is a verdict even if other shards failed."""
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
        if len(self.verdicts) == 1 and (only := self.verdicts[0]) is not None:
            return [PolicyVerdict(self.check.counters[0].name, self.limits[0], only)]
        return [
            PolicyVerdict(counter.name, limit, verdict)
            for counter, limit, verdict in zip(self.check.counters, self.limits, self.verdicts, strict=True)
            if verdict is not None
        ]

    def locate(self, shard_map: ShardMap, numbers: Iterable[int]) -> None:
        """Find the shards of these counters again, after a split."""
        for number in numbers:
            self.shards[number] = shard_map.shard_of(self.check.counters[number].home)
        self.is_spread = len(set(self.shards)) > 1

    def numbers_in(self, shard: ShardId) -> Sequence[int]:
        """The indexes of the check's counters that are in this shard."""
        if not self.is_spread:
            return range(len(self.limits))
        return [number for number, each in enumerate(self.shards) if each == shard]


class Run:
    """The checks of one request. Each is charged independently, and is known by its position in the request.

    `has_copies`: another copy of the request may arrive, even much later, and must get the same verdicts.
    `leaderless`: given if the caller retries, and wants the other verdicts at once if a shard has no
    leader."""

    def __init__(
        self,
        backend: Backend,
        turns: Turns,
        checks: Sequence[MatchedCheck],
        deadline: float,
        identity: RequestIdentity | None = None,
        has_copies: bool = False,
        leaderless: LeaderlessShards | None = None,
    ) -> None:
        self._backend = backend
        self._turns = turns
        self._deadline = deadline
        self._identity = identity
        self._has_copies = has_copies
        self._leaderless = leaderless
        self._outcomes = [Outcome(check, backend.router.shard_map) for check in checks]
        self._was_tried = False
        """True if an earlier attempt of this request may have charged some counters."""

    async def peek(self) -> list[Outcome]:
        """Evaluate the checks without charging them."""
        await self._read([each for each in self._outcomes if not each.check.is_refused])
        return self._outcomes

    async def charge(self, room_bytes: int) -> list[Outcome]:
        """Charge the checks. `room_bytes` is the memory that one policy's counters may use in all shards
        together. Each shard has a share by the width of its range."""
        outcomes, router = self._outcomes, self._backend.router
        first_index = 0 if self._identity is None else self._identity.indexes_of(1)[0]
        spread = [outcome for outcome in outcomes if outcome.is_spread]
        if spread and not self._has_copies:
            shard_map = router.shard_map
            await self._read(spread)
            if router.shard_map is not shard_map:
                for outcome in spread:
                    outcome.locate(router.shard_map, range(len(outcome.shards)))
        if len(outcomes) == 1 and not spread and outcomes[0].is_allowed and outcomes[0].shards:
            # Fast path for a single check in one shard, which planning would make several percent slower.
            await self._charge_in(room_bytes, Part(outcomes[0].shards[0], [0], [first_index]))
        else:
            await self._scatter(
                self._plan_charges(first_index),
                lambda shard, position: len(outcomes[position].numbers_in(shard)),
                partial(self._charge_in, room_bytes),
            )
        for position, outcome in enumerate(outcomes):
            if not outcome.is_spread:
                continue
            if not outcome.is_allowed:
                outcome.error = None
            # With an identity, a retry can complete a check that failed halfway. Without one, it is undone.
            if not outcome.is_allowed or (outcome.error is not None and self._identity is None):
                self._undo(position, outcome)
        return outcomes

    # ---- sending to the shards -------------------------------------------------------------------

    async def _scatter(self, parts: list[Part], counters_of: Callable[[ShardId, int], int], ask: Ask) -> None:
        """Pass the parts to `ask`, in chunks if they have many counters, and wait for all answers."""
        if not parts or sum(len(each.check.counters) for each in self._outcomes) <= COUNTERS_PER_ROUND:
            await _ask_all(ask, parts)
            return
        counts, chunks = [], []
        for part in parts:
            for first, end, count in _divided(counters_of(part.shard, each) for each in part.positions):
                counts.append(count)
                chunks.append(part.slice(first, end))
        answered: Promise[Any] = gather([])
        for first, end, _ in _divided(counts):
            pause: Promise[Any] = sleep(self._backend.runtime, ROUND_S)
            answered.on_done(pause.resolve)
            await pause
            await self._turns.next()
            answered = gather([answered, _ask_all(ask, chunks[first:end])])
        await answered

    def _unless_leaderless[T](self, shard: ShardId, answered: Promise[T]) -> Promise[T]:
        """Stop waiting for a shard without a leader while others have one. The call itself goes on, because
        it may be how this node learns of the leader."""
        if self._leaderless and not answered.is_done and (error := self._leaderless.error_of(shard)):
            answered.fail(error)
        return answered

    # ---- reading ---------------------------------------------------------------------------------

    async def _read(self, outcomes: list[Outcome]) -> None:
        items = [(each, number) for each in outcomes for number in range(len(each.check.counters))]
        by_shard: dict[ShardId, list[int]] = {}
        for position, (outcome, number) in enumerate(items):
            by_shard.setdefault(outcome.shards[number], []).append(position)
        parts = [Part(shard, positions, positions) for shard, positions in by_shard.items()]
        await self._scatter(parts, lambda shard, position: 1, partial(self._read_in, items))

    async def _read_in(self, items: list[tuple[Outcome, int]], part: Part) -> None:
        router, own = self._backend.router, [items[position] for position in part.positions]
        counters = (outcome.check.counters[number] for outcome, number in own)
        query = Counters([(each.group, each.subject) for each in counters], self._identity)
        try:
            answered = router.read(part.shard, query, "lease", self._deadline)
            answer = await self._unless_leaderless(part.shard, answered)
        except ShardSealed:
            homes = [outcome.check.counters[number].home for outcome, number in items]
            await _ask_all(
                partial(self._read_in, items), part.cut(router.shard_map, homes.__getitem__, False)
            )
            return
        except KvError as error:
            for outcome, _ in own:
                outcome.error = error
            return
        found = answer.value
        self._was_tried = self._was_tried or found.is_known
        for (outcome, number), state in zip(own, found.states, strict=True):
            limit = outcome.limits[number] = newer_limit(state, outcome.limits[number])
            charge = algorithms.Charge(state, limit, outcome.check.cost)
            verdict = outcome.verdicts[number] = algorithms.look(charge, answer.clock_ms)
            outcome.is_allowed = outcome.is_allowed and verdict.allowed
            outcome.shards[number] = part.shard
            outcome.at_ms[part.shard] = answer.clock_ms

    # ---- charging --------------------------------------------------------------------------------

    def _plan_charges(self, first_index: int) -> list[Part]:
        """Return the checks to charge in each shard. A check has one index in each founding shard that it
        touches, even if step 1 has refused it, because a retry may skip that step."""
        shard_map = self._backend.router.shard_map
        counts: dict[ShardId, int] = {}
        known: dict[tuple[ShardId, ...], dict[ShardId, ShardId]] = {}
        runs: dict[ShardId, list[tuple[list[int], list[int]]]] = {}
        for position, outcome in enumerate(self._outcomes):
            if outcome.check.is_refused:
                continue
            shards = tuple(outcome.shards)
            if (founders := known.get(shards)) is None:
                founders = known[shards] = {shard: shard_map.founder_of(shard) for shard in shards}
            if outcome.error is None and (outcome.is_allowed or self._was_tried):
                # Forget the verdict of step 1.
                outcome.is_allowed, outcome.at_ms = True, {}
                for shard, founder in founders.items():
                    index, own = first_index + counts.get(founder, 0), runs.setdefault(shard, [])
                    # A command for a founding shard can only have consecutive indexes.
                    if not own or (shard == founder and own[-1][1][-1] != index - 1):
                        own.append(([], []))
                    own[-1][0].append(position)
                    own[-1][1].append(index)
            for founder in set(founders.values()):
                counts[founder] = counts.get(founder, 0) + 1
        return [Part(shard, positions, indexes) for shard, own in runs.items() for positions, indexes in own]

    async def _charge_in(self, room_bytes: int, part: Part) -> None:
        router, shard = self._backend.router, part.shard
        share_bytes, ops = room_bytes >> router.shard_map.bits_of(shard), []
        for position in part.positions:
            outcome = self._outcomes[position]
            check, is_kept = outcome.check, outcome.is_spread or self._has_copies
            counters: Any = [check.counters[number].packed for number in outcome.numbers_in(shard)]
            if not check.strict:
                ops.append(Charge(check.cost, share_bytes, counters, position, is_kept))
            else:
                ops.append(StrictCharge(check.cost, share_bytes, counters, position, is_kept, check.strict))
        identity = self._identity and self._identity.numbered(part.indexes)
        answered: Promise[Answer] = Promise()
        command = commands.encode(identity, ops)
        call = WriteCall(shard, self._deadline, answered.settle, command=command, shortcut=REFUSE)
        call.identified, call.is_doubtful = identity is not None, part.is_doubtful
        router.dispatch(call)
        try:
            answer = await self._unless_leaderless(shard, answered)
        except ShardSealed as sealed:
            await _ask_all(partial(self._charge_in, room_bytes), self._cut(part, sealed.is_doubtful))
        except KvError as error:
            for position in part.positions:
                self._outcomes[position].error = error
        else:
            for position, result in zip(part.positions, answer.result.results, strict=True):
                outcome = self._outcomes[position]
                outcome.is_replayed = outcome.is_replayed and answer.result.replayed
                _take_result(outcome, router.shard_map, shard, position, result)

    def _cut(self, part: Part, is_doubtful: bool) -> list[Part]:
        """Divide the charges for a sealed shard among its descendants. A check may go to several of them."""
        shard_map, outcomes = self._backend.router.shard_map, self._outcomes
        for position in part.positions:
            outcomes[position].locate(shard_map, outcomes[position].numbers_in(part.shard))
        return [
            Part(shard, piece.positions, piece.indexes, is_doubtful)
            for shard in shard_map.descendants_of(part.shard)
            if (piece := part.only(partial(self._is_counted_in, shard))).positions
        ]

    def _is_counted_in(self, shard: ShardId, position: int) -> bool:
        return shard in self._outcomes[position].shards

    def _undo(self, position: int, outcome: Outcome) -> None:
        """Refund what some shards have charged for a check that was not admitted."""
        cost, identity = outcome.check.cost, self._identity
        if identity is not None:
            parts = (identity.session, b"%d" % identity.sequence, b"%d" % position)
            identity = RequestIdentity(api.digest(16, b"give back", *parts), 0, principal=identity.principal)
        for shard in outcome.charged_in:
            numbers = outcome.numbers_in(shard)
            counters = [outcome.check.counters[number] for number in numbers]
            op = GiveBack(cost, outcome.at_ms[shard], tuple(counter.packed for counter in counters))
            refund(self._backend, [counter.home for counter in counters], op, identity)
            for number in numbers:
                if (verdict := outcome.verdicts[number]) is not None:
                    remaining = verdict.remaining + cost
                    outcome.verdicts[number] = msgspec.structs.replace(verdict, remaining=remaining)


def refund(backend: Backend, homes: Sequence[bytes], op: GiveBack, identity: RequestIdentity | None) -> None:
    """Undo a charge, once per identity. `homes` has the home of each of the op's counters. This does not
    wait: a late or lost refund only means that fewer requests are admitted."""
    identity = identity or RequestIdentity(backend.runtime.rng.getrandbits(128).to_bytes(16, "big"), 0)
    deadline = backend.runtime.now() + REFUND_S

    def ask(part: Part) -> Promise[Answer]:
        own = msgspec.structs.replace(op, counters=tuple(op.counters[each] for each in part.positions))
        return backend.router.write(part.shard, commands.encode(identity, (own,)), True, deadline)

    async def give_back() -> None:
        with suppress(KvError):
            await ask_by_key(backend.router, homes, ask)

    detach(give_back())


def _ask_all(ask: Ask, parts: Iterable[Part]) -> Promise[list[None]]:
    return gather(spawn(ask(part)) for part in parts)


def _divided(counts: Iterable[int]) -> Iterator[tuple[int, int, int]]:
    """Cut `counts` into slices whose sum is at most `COUNTERS_PER_ROUND`. Yields start, end and sum."""
    first = end = total = 0
    for count in counts:
        if total and total + count > COUNTERS_PER_ROUND:
            yield first, end, total
            first, total = end, 0
        end, total = end + 1, total + count
    yield first, end, total


def _take_result(
    outcome: Outcome, shard_map: ShardMap, shard: ShardId, position: int, result: Result
) -> None:
    """Record the result of a charge. It may be replayed from an earlier attempt, which had other policies or
    went to an ancestor of the shard."""
    if code_of(result) != OK:
        outcome.error = error_of(result)
        return
    if len(result) == _ONE_VERDICT_LENGTH and len(outcome.limits) == 1 and result[2] == position:
        # Fast path for a check with one counter. `Charge.result_of` has the layout.
        outcome.at_ms[shard] = result[1]
        verdict = outcome.verdicts[0] = Verdict(*result[3:-1])
        outcome.limits[0] = limit_of(result[-1])
        outcome.is_allowed = outcome.is_allowed and verdict.allowed
        return
    if len(result) <= len(CounterVerdict.__struct_fields__):  # Too short to hold a verdict.
        outcome.error = foreign_result()
        return
    charged = Charge.result_of(result)
    if charged.position != position:
        outcome.error = OutcomeUnknown("the policies have changed since this request was first tried")
        return
    outcome.at_ms[shard] = charged.clock_ms
    verdicts, numbers = charged.verdicts, outcome.numbers_in(shard)
    is_charged = all(each.allowed for each in verdicts)
    outcome.is_allowed = outcome.is_allowed and is_charged
    if len(numbers) != len(verdicts):
        listed = _listed_numbers(outcome, shard_map, shard, len(verdicts))
        if listed is None:
            for number in numbers:
                outcome.verdicts[number] = None
            return
        verdicts = [verdicts[listed.index(number)] for number in numbers]
    if is_charged and outcome.is_spread:
        outcome.charged_in += (shard,)
    for number, each in zip(numbers, verdicts, strict=True):
        outcome.verdicts[number] = Verdict(
            each.allowed, each.remaining, each.retry_after_ms, each.reset_ms, each.delay_ms
        )
        if each.limit != outcome.limits[number].packed:
            outcome.limits[number] = limit_of(each.limit)


def _listed_numbers(outcome: Outcome, shard_map: ShardMap, shard: ShardId, count: int) -> list[int] | None:
    """Return the indexes of the check's counters in the nearest ancestor of `shard` that had `count` of
    them."""
    ancestor = shard_map.parent_of(shard)
    if ancestor is None:
        return None
    living, counters = shard_map.descendants_of(ancestor), outcome.check.counters
    numbers = [number for number, each in enumerate(counters) if shard_map.shard_of(each.home) in living]
    return numbers if len(numbers) == count else _listed_numbers(outcome, shard_map, ancestor, count)
