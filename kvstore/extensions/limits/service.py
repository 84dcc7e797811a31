"""Rate limits: the policies in force, and the way of a check through the shards that count for it.

A counter lies in the shard of the first identity that its policy counts by. If all counters of a check lie in
one shard, one op charges all of them or none. If they do not, the check is judged in two steps:

1. It looks at all counters. If one refuses, that is the answer, and nothing was charged.
2. Each shard charges its part and judges again. Where one refuses now, others give back what they charged.

So a race may refuse what could have passed, and never admits too much. With an identity each shard keeps its
verdict of step 2, and every repetition, by whichever node, comes to the same answer; a repetition whose first
try has come that far skips step 1. Giving back has an identity of its own, made from the check's, so that it
happens once however many tries do it.

Refusals are not logged as a rule. Where another copy of the request may still be on its way they are, and
step 1 is left out: the copy would else be admitted later, when nobody waits for it any more.

A request with many counters is judged in parts, one after the other.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from kvstore.errors import InvalidArgument, OutcomeUnknown
from kvstore.limiter.algorithms import Charge, Verdict, look
from kvstore.limiter.headers import PolicyVerdict
from kvstore.limiter.limit import Limit
from kvstore.limiter.matching import Rule, matches
from kvstore.limiter.policy import OwnLimit, parse_policy
from kvstore.limiter.subject import Caller
from kvstore.node.replication.calls import Answer, Call, ReadAnswer, Shortcut
from kvstore.node.replication.router import Router
from kvstore.node.watch import Watches
from kvstore.patterns import problems_of
from kvstore.runtime.promises import Promise, sleep
from kvstore.runtime.protocols import Runtime
from kvstore.runtime.turns import detach
from kvstore.service.documents import Document, Documents
from kvstore.store import commands
from kvstore.store.counters import ops as counter_commands
from kvstore.store.counters.apply import VERDICT_FIELDS, newer_limit
from kvstore.store.counters.ops import CHARGE, SUBJECT_BYTES_MAX
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import OK, error_of
from kvstore.types import ShardId
from kvstore.wire import api
from kvstore.wire.limit_bodies import STORAGE_NAME

log = logging.getLogger(__name__)

PREFIX: Final = b"_limits/"
OWN_GROUP: Final = b""
"""Counters of limits that checks bring themselves, all of them under one bound."""
GIVE_BACK_S: Final = 10.0
COUNTERS_AT_ONCE: Final = 1024
"""Of one request, in all shards together. Judging more in one go would hold up the loop."""
PART_S: Final = 0.1
"""The next part waits no longer for the one before, so that a failed shard does not hold up the others."""

T = TypeVar("T")


class Counted(NamedTuple):
    """A counter that a check charges."""

    name: str
    """Of the policy, or of the check's own limit."""
    group: bytes
    subject: bytes
    shard: ShardId
    limit: Limit


class Check(NamedTuple):
    counted: list[Counted]
    cost: int

    @property
    def is_spread(self) -> bool:
        """Whether its counters lie in more than one shard."""
        counted = self.counted
        return len(counted) > 1 and any(each.shard != counted[0].shard for each in counted)


class Outcome:
    """What became of a check."""

    __slots__ = (
        "at_ms",
        "check",
        "error",
        "is_allowed",
        "is_charging",
        "is_replayed",
        "is_spread",
        "limits",
        "verdicts",
    )

    def __init__(self, check: Check) -> None:
        self.check = check
        self.is_allowed = True
        self.is_spread = check.is_spread
        self.is_charging = False
        """Shards have been asked to charge it."""
        self.limits = [counted.limit for counted in check.counted]
        """Those that each counter is judged by."""
        self.error: BaseException | None = None
        """Why there is no verdict. One shard that refuses is enough for one."""
        self.verdicts: list[Verdict | None] = [None] * len(check.counted)
        """Of each counter; None where an earlier try was judged by other policies."""
        self.at_ms: dict[ShardId, int] = {}
        """The clocks of the shards when they judged."""
        self.is_replayed = True

    @property
    def judged(self) -> list[PolicyVerdict]:
        return [
            PolicyVerdict(counted.name, limit, verdict)
            for counted, limit, verdict in zip(self.check.counted, self.limits, self.verdicts, strict=True)
            if verdict is not None
        ]


Done = Callable[[list[Outcome]], None]


def _keeping_refusals(command: bytes) -> bytes:
    """Make the shard log a refusal too, so that an earlier copy of the charges is not admitted after it."""
    identity, ops = commands.decode(command)
    charges = (msgspec.structs.replace(counter_commands.Charge(*op[1:]), is_kept=True) for op in ops)
    return commands.encode(identity, charges)


REFUSE: Final = Shortcut(
    lambda replica, command, clock_ms: replica.machine.refusal(command, clock_ms),
    for_resend=_keeping_refusals,
)
"""A leader refuses charges from its applied state, without a log entry."""


class Limits:
    def __init__(self, router: Router, watches: Watches, runtime: Runtime, policy_bytes_max: int) -> None:
        self.policies = Documents(PREFIX, router, watches, runtime, self._changed, _rule_of)
        self.room_bytes = policy_bytes_max // len(router.shards())
        self.router = router
        router.add_shortcut(CHARGE, REFUSE)
        self.now = runtime.now
        self._rng = runtime.rng
        self.rules: dict[str, Rule] = {}
        """Replaced by each change, because a thread may be reading it."""
        self.pattern_count = 0
        """Of all rules. A rule without patterns counts as one."""

    def _changed(self, name: bytes, document: Document | None) -> None:
        text = name.decode("utf-8", "replace")
        rules = {each: rule for each, rule in self.rules.items() if each != text}
        if document is not None and document.parsed is not None:
            rules[text] = document.parsed
        # A kept result lists verdicts by position, and a retry may read it at another node.
        self.rules = dict(sorted(rules.items()))
        self.pattern_count = sum(len(rule.policy.endpoints) or 1 for rule in rules.values())

    def counted(self, caller: Caller, own: Sequence[OwnLimit]) -> list[Counted]:
        """Every counter that a request of this caller is charged to."""
        is_storage = bool(own) and all(each.name == STORAGE_NAME for each in own) and caller == Caller()
        found = [
            self.policy_counter(match.policy, match.subject, match.limit)
            for match in matches(() if is_storage else self.rules.values(), caller)
        ]
        for each in own:
            found.append(Counted(each.name, *self.own_place(each.name, each.subject), each.limit))
        return found

    def policy_counter(self, policy: str, subject: str, limit: Limit) -> Counted:
        return Counted(policy, *self.policy_place(policy, subject), limit)

    def policy_place(self, policy: str, subject: str) -> tuple[bytes, bytes, ShardId]:
        """Group, name and shard of a subject's counter."""
        home = subject.partition("\0")[0]
        return policy.encode(), _bytes(subject), self.router.shard_of(_bytes(home))

    def own_place(self, name: str, subject: str) -> tuple[bytes, bytes, ShardId]:
        """The same for a limit that a check brings itself."""
        packed = _bytes(subject)
        if len(name) + len(packed) >= SUBJECT_BYTES_MAX:
            # The shard would refuse the whole command, with the checks of others in it.
            packed = b"sha256:" + sha256(packed).hexdigest().encode()
        return OWN_GROUP, b"%b\0%b" % (name.encode(), packed), self.router.shard_of(packed)

    def fresh_identity(self) -> RequestIdentity:
        return RequestIdentity(self._rng.getrandbits(128).to_bytes(16, "big"), 0)

    def run(
        self,
        checks: Sequence[Check],
        identity: RequestIdentity | None,
        deadline: float,
        done: Done,
        *,
        has_copies: bool = False,
    ) -> None:
        """Charge the checks, each for itself; `done` gets their outcomes in order. `has_copies`: the same
        request may come once more, also from where it was held up, and must then find this verdict."""
        Run(self, checks, identity, deadline, done, has_copies).start()

    def look(self, checks: Sequence[Check], deadline: float, done: Done) -> None:
        """Judge the checks without charging them."""
        Run(self, checks, None, deadline, done, has_copies=False).look()

    def give_back(self, shard: ShardId, op: counter_commands.GiveBack, whose: RequestIdentity) -> None:
        """Undo a charge, once for all who ask it with this identity. Nobody waits for it: until it has
        happened, or if it never does, too little is admitted."""
        deadline = self.now() + GIVE_BACK_S
        command = commands.encode(whose, (op,))
        self.router.write_then(shard, command, True, deadline, lambda answer, error: None)


def _rule_of(name: bytes, document: Document) -> Rule | None:
    text = name.decode("utf-8", "replace")
    try:
        policy = parse_policy(msgspec.json.decode(document.value))
    except (InvalidArgument, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        # Of a later release, or written before the prefix was reserved.
        log.error("the policy %s is not in force here: %s", text, error)
        return None
    for flaw in problems_of(policy.endpoints):
        log.warning("the policy %s: %s", text, flaw)
    return Rule(text, policy, document.revision)


def packed_counters(counted: Iterable[Counted]) -> tuple[counter_commands.Counted, ...]:
    return tuple((each.group, each.subject, each.limit.packed) for each in counted)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")


class Run:
    """The checks of one request on their way. A check's place in the request is its identity."""

    __slots__ = (
        "_deadline",
        "_done",
        "_has_copies",
        "_identity",
        "_is_known",
        "_limits",
        "_part_done",
        "_unasked",
        "_waiting",
        "outcomes",
    )

    def __init__(
        self,
        limits: Limits,
        checks: Sequence[Check],
        identity: RequestIdentity | None,
        deadline: float,
        done: Done,
        has_copies: bool,
    ) -> None:
        self._limits = limits
        self._identity = identity
        self._deadline = deadline
        self._done = done
        self._waiting = 0
        self._has_copies = has_copies
        self._is_known = False
        """An earlier try of this request has charged something."""
        self.outcomes = [Outcome(check) for check in checks]
        self._unasked = 0
        """How many of the answers that are waited for have not been asked for yet."""
        self._part_done: Promise[None] | None = None

    def start(self) -> None:
        spread = [place for place, outcome in enumerate(self.outcomes) if outcome.is_spread]
        if spread and not self._has_copies:
            self._look_at(spread, self._charge)
        else:
            self._charge()

    def look(self) -> None:
        self._look_at(range(len(self.outcomes)), lambda: self._done(self.outcomes))

    # ---- asking the shards ------------------------------------------------------------------------

    def _ask(
        self,
        wanted: dict[ShardId, list[T]],
        counters_of: Callable[[T], int],
        ask: Callable[[ShardId, list[T], int], None],
    ) -> None:
        """`ask` gets a shard, some of its items and the index of the first. It must lead to `_answered`."""
        outcomes = self.outcomes
        if len(outcomes) == 1 or sum(len(each.check.counted) for each in outcomes) <= COUNTERS_AT_ONCE:
            self._waiting = len(wanted)
            for shard, items in wanted.items():
                ask(shard, items, 0)
            return
        asks = [
            (count, partial(ask, shard, items[first:end], first))
            for shard, items in wanted.items()
            for first, end, count in _divided(map(counters_of, items))
        ]
        self._waiting = self._unasked = len(asks)
        detach(self._ask_in_parts(asks))

    async def _ask_in_parts(self, asks: list[tuple[int, partial[None]]]) -> None:
        turns = self._limits.policies.turns
        for first, end, _ in _divided(count for count, _ in asks):
            if self._waiting > self._unasked:
                self._part_done = sleep(turns.runtime, PART_S)
                await self._part_done
            await turns.next()
            self._unasked -= end - first
            for _, ask in asks[first:end]:
                ask()

    def _answered(self, go_on: Callable[[], None]) -> None:
        self._waiting -= 1
        if self._waiting == 0:
            go_on()
        elif self._waiting == self._unasked and self._part_done is not None:
            self._part_done.resolve(None)

    # ---- looking ---------------------------------------------------------------------------------

    def _look_at(self, places: Iterable[int], go_on: Callable[[], None]) -> None:
        """Judge by the states as they are, then `go_on`."""
        parts: dict[ShardId, list[tuple[int, int]]] = {}
        for place in places:
            for number, counted in enumerate(self.outcomes[place].check.counted):
                parts.setdefault(counted.shard, []).append((place, number))
        if not parts:
            go_on()
            return
        self._ask(parts, lambda _: 1, partial(self._look_in, go_on))

    def _look_in(
        self, go_on: Callable[[], None], shard: ShardId, part: list[tuple[int, int]], first: int
    ) -> None:
        named = []
        for place, number in part:
            counted = self.outcomes[place].check.counted[number]
            named.append((counted.group, counted.subject))
        whose = None if self._identity is None else msgspec.structs.astuple(self._identity)
        done = partial(self._looked, part, go_on)
        self._limits.router.read_then(shard, ("counters", named, whose), "lease", self._deadline, done)

    def _looked(
        self,
        part: list[tuple[int, int]],
        go_on: Callable[[], None],
        answer: ReadAnswer | None,
        error: BaseException | None,
    ) -> None:
        if answer is None:
            for place, _ in part:
                self.outcomes[place].error = error
        else:
            is_known, states = answer.value
            self._is_known = self._is_known or is_known
            for (place, number), state in zip(part, states, strict=True):
                outcome = self.outcomes[place]
                limit = outcome.limits[number] = newer_limit(state, outcome.limits[number])
                verdict = look(Charge(state, limit, outcome.check.cost), answer.clock_ms)
                outcome.verdicts[number] = verdict
                outcome.is_allowed = outcome.is_allowed and verdict.allowed
                outcome.at_ms[answer.shard] = answer.clock_ms
        self._answered(go_on)

    # ---- charging --------------------------------------------------------------------------------

    def _charge(self) -> None:
        """Charge all but those that are refused already, or could not be looked at."""
        room_bytes = self._limits.room_bytes
        parts: dict[ShardId, list[list[Any]]] = {}
        for place, outcome in enumerate(self.outcomes):
            if outcome.error is not None or not (outcome.is_allowed or self._is_known):
                continue
            check = outcome.check
            outcome.is_allowed = outcome.is_charging = True
            outcome.at_ms.clear()
            shards: Iterable[ShardId] = (each.shard for each in check.counted)
            is_spread = outcome.is_spread
            is_kept = is_spread or self._has_copies
            for shard in dict.fromkeys(shards) if is_spread else islice(shards, 1):
                counters = [
                    (each.group, each.subject, each.limit.packed)
                    for each in check.counted
                    if each.shard == shard
                ]
                parts.setdefault(shard, []).append([CHARGE, check.cost, room_bytes, counters, place, is_kept])
        if parts:
            self._ask(parts, lambda op: len(op[3]), self._charge_in)
        else:
            self._end()

    def _charge_in(self, shard: ShardId, ops: list[list[Any]], first: int) -> None:
        """A shard knows an op by its index in the request, so a retry may be divided in another way."""
        identity = self._identity
        if first and identity is not None:
            identity = msgspec.structs.replace(identity, first_index=first)
        command, done = commands.encode(identity, ops), partial(self._charged, shard, [op[4] for op in ops])
        call = Call(shard, command, self._deadline, done, identified=identity is not None, shortcut=REFUSE)
        self._limits.router.dispatch(call)

    def _charged(
        self, shard: ShardId, places: list[int], answer: Answer | None, error: BaseException | None
    ) -> None:
        if answer is None:
            for place in places:
                self.outcomes[place].error = error
        else:
            for place, result in zip(places, answer.result.results, strict=True):
                outcome = self.outcomes[place]
                outcome.is_replayed = outcome.is_replayed and answer.result.replayed
                _take_result(outcome, shard, place, result)
        self._answered(self._end)

    def _end(self) -> None:
        for place, outcome in enumerate(self.outcomes):
            if not outcome.is_allowed:
                outcome.error = None
            # Without an identity nobody can take up what has failed in between.
            if (outcome.is_charging and outcome.is_spread) and (
                not outcome.is_allowed or (outcome.error is not None and self._identity is None)
            ):
                self._undo(place, outcome)
        self._done(self.outcomes)

    def _undo(self, place: int, outcome: Outcome) -> None:
        """Give back what some shards have charged for a check that is not admitted."""
        counted, cost = outcome.check.counted, outcome.check.cost
        identity = self._identity
        for shard, at_ms in outcome.at_ms.items():
            numbers = [number for number, each in enumerate(counted) if each.shard == shard]
            verdicts = [outcome.verdicts[number] for number in numbers]
            if not _are_charged(verdicts):
                continue
            if identity is None:
                whose = self._limits.fresh_identity()
            else:
                names = (identity.session, b"%d" % identity.sequence, b"%d" % place)
                whose = RequestIdentity(api.digest(16, b"give back", *names), 0, principal=identity.principal)
            charged = packed_counters(counted[number] for number in numbers)
            self._limits.give_back(shard, counter_commands.GiveBack(cost, at_ms, charged), whose)
            for number, verdict in zip(numbers, verdicts, strict=True):
                assert verdict is not None, "charged without a verdict"
                outcome.verdicts[number] = msgspec.structs.replace(
                    verdict, remaining=verdict.remaining + cost
                )


def _divided(counts: Iterable[int]) -> Iterator[tuple[int, int, int]]:
    """First index, end and sum of each run of items that has at most `COUNTERS_AT_ONCE` counters."""
    first = end = total = 0
    for count in counts:
        if total and total + count > COUNTERS_AT_ONCE:
            yield first, end, total
            first, total = end, 0
        end, total = end + 1, total + count
    yield first, end, total


def _are_charged(verdicts: Sequence[Verdict | None]) -> bool:
    return all(verdict is not None and verdict.allowed for verdict in verdicts)


def _take_result(outcome: Outcome, shard: ShardId, place: int, result: list[Any]) -> None:
    """What the op of a check has answered, maybe to an earlier try."""
    if result[0] != OK:
        outcome.error = error_of(result)
        return
    _, at_ms, judged_place, *fields = result
    if judged_place != place:
        outcome.error = OutcomeUnknown("the policies have changed since this request was first tried")
        return
    outcome.at_ms[shard] = at_ms
    outcome.is_allowed = outcome.is_allowed and all(fields[::VERDICT_FIELDS])
    counted = outcome.check.counted
    numbers = [number for number, each in enumerate(counted) if each.shard == shard]
    is_same = len(fields) == VERDICT_FIELDS * len(numbers)
    for at, number in enumerate(numbers):
        first = at * VERDICT_FIELDS
        if not is_same:
            outcome.verdicts[number] = None
            continue
        *verdict, packed = fields[first : first + VERDICT_FIELDS]
        outcome.verdicts[number] = Verdict(*verdict)
        if packed != outcome.limits[number].packed:
            outcome.limits[number] = counter_commands.limit_of(packed)
