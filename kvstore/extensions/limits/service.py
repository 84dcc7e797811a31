"""The operations on rate limits."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from kvstore.base.encoding.api import INT64_MAX
from kvstore.base.runtime.turns import Slices
from kvstore.errors import InvalidArgument, KvError, TooLarge
from kvstore.extensions.limits import run
from kvstore.extensions.limits.leaderless import LeaderlessShards
from kvstore.extensions.limits.policies import OWN_GROUP, Counter, MatchedCheck, Policies, alone, caller_of
from kvstore.extensions.limits.requests import Allowance, CallerFields, OneCheck, Peek, Reset
from kvstore.extensions.limits.run import Outcome, Run
from kvstore.reserved import LIMITS, RESERVED
from kvstore.rules.documents import check_name
from kvstore.rules.limits.allowance import outstanding_limit
from kvstore.rules.limits.limit import RATE_MAX
from kvstore.rules.limits.matching import Rule
from kvstore.rules.limits.subject import parse_subject
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.documents.operations import Documents
from kvstore.store import commands
from kvstore.store.counters import ops
from kvstore.store.counters.apply import taken_of
from kvstore.store.ops import BaseOp
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import Ok

GRANT: Final = RESERVED[LIMITS].grant
COMPARISONS_ON_LOOP: Final = 20_000
"""A check that needs more comparisons with patterns than this (about 10 ms) is matched in a thread."""
ENDPOINT_CHARS: Final = 128
"""Comparing this many characters of an endpoint with one pattern counts as one comparison."""
SHADOW_S: Final = 0.25
"""The longest wait for the counters of shadow policies (which report but never refuse). It is half of the
silence after which client-side limiters assume an outage."""


class RateLimits:
    def __init__(self, backend: Backend, documents: Documents[Rule]) -> None:
        self.documents = documents
        self.verdict_counts: defaultdict[tuple[str, ...], float] = defaultdict(int)
        """The number of verdicts by policy and verdict. Limits given in checks are counted under the name "",
        because callers could create any number of names."""
        self._backend = backend
        self._guard = backend.guard
        self._turns = documents.copy.turns
        self._policies = Policies(documents.copy)
        self._leaderless = LeaderlessShards(backend)
        self._room_bytes = backend.limits.policy_bytes_max

    async def check(self, context: Context, check: OneCheck, is_retry: bool = False) -> Outcome:
        """Charge all counters of a request, or none. `is_retry`: an earlier attempt may be in flight."""
        context.caller.use(GRANT)
        deadline = context.deadline
        await self.documents.until_ready(deadline)
        matched = await self._match(check, partial(self._policies.match, check), deadline)
        [outcome] = await self._charge(context, [matched], is_retry, deadline)
        if outcome.error is not None:
            raise outcome.error
        if len(outcome.at_ms) == 1:
            [context.shard] = outcome.at_ms
        return outcome

    async def check_many(
        self,
        context: Context,
        checks: Sequence[OneCheck],
        is_retry: bool = False,
        may_be_partial: bool = False,
    ) -> list[Outcome]:
        """Charge each check independently. An invalid check fails alone, in its `Outcome.error`, because the
        checks may come from unrelated callers. `may_be_partial`: wait for no shard without a leader."""
        context.caller.use(GRANT)
        self._guard.check_count("the request", "checks_max", len(checks), "checks")
        deadline = context.deadline
        if not self._uses_last_policies(may_be_partial):
            await self.documents.until_ready(deadline)
        errors: dict[int, KvError] = {}
        comparisons: dict[int, int] = {}
        for position, check in enumerate(checks):
            try:
                comparisons[position] = self._comparisons(check)
            except TooLarge as error:
                errors[position] = error
        self._check_comparisons(sum(comparisons.values()))
        slices, match = Slices(self._turns, deadline), self._policies.match
        matched, counter_count = [MatchedCheck([], 1)] * len(checks), 0
        for position, count in comparisons.items():
            await slices.pause()
            try:
                if count <= COMPARISONS_ON_LOOP:
                    matched[position] = self._policies.match_cached(checks[position])
                else:
                    matched[position] = await slices.in_thread(partial(match, checks[position]), "checks")
            except InvalidArgument as error:
                errors[position] = error
            counter_count += len(matched[position].counters)
            if counter_count > self._backend.limits.check_counters_max:
                self._guard.check_count(
                    "the request", "check_counters_max", counter_count, "counters or more"
                )
        outcomes = await self._charge(context, matched, is_retry, deadline, may_be_partial)
        for position, refusal in errors.items():
            outcomes[position].error = refusal
        return outcomes

    async def peek(self, context: Context, peek: Peek) -> Outcome:
        """Evaluate a check, or one counter of one policy, without charging anything."""
        context.caller.use(GRANT)
        if (peek.policy is None) != (peek.subject is None):
            raise InvalidArgument("$.policy and $.subject go together: they name one counter of one policy")
        policies, deadline = self._policies, context.deadline
        await self.documents.until_ready(deadline)
        if peek.policy is None:
            matched = await self._match(peek, partial(policies.match, peek), deadline)
        else:
            matched = MatchedCheck([], peek.cost)
            if match := policies.rule(peek.policy).match_subject(parse_subject(peek.subject)):
                # Revision 0 makes the shard use the limit that is stored with the counter. That may be a
                # tier's limit, which the subject alone does not reveal.
                oldest = msgspec.structs.replace(match.limit, revision=0)
                counter = policies.counter_of(match._replace(limit=oldest))
                matched = MatchedCheck([counter], peek.cost, is_refused=not oldest.rate)
        [outcome] = await Run(self._backend, self._turns, [matched], deadline).peek()
        if outcome.error is not None:
            raise outcome.error
        if matched.shadows:
            await self._try_shadows([outcome], Run.peek, deadline)
        return outcome

    async def reset(self, context: Context, reset: Reset) -> ops.ResetResult:
        """Set a counter back to zero."""
        context.caller.use(GRANT)
        if (reset.policy is None) == (reset.name is None):
            raise InvalidArgument("give $.policy, or $.name for a limit that is given in checks")
        await self.documents.until_ready(context.deadline)
        if reset.policy is not None:
            parsed = parse_subject(reset.subject)
            self._policies.rule(reset.policy).match_subject(parsed)
            group, subject, home = self._policies.locate(reset.policy, parsed)
        elif isinstance(reset.subject, str) and reset.subject:
            group, subject, home = self._policies.locate_own(check_name(reset.name), reset.subject)
        else:
            raise InvalidArgument("subject must be the text that the checks gave", field="subject")
        return await self._write(context, home, ops.Reset(group, subject))

    async def take_allowance(
        self, context: Context, asked: Allowance, may_be_partial: bool = False
    ) -> ops.TakeResult | None:
        """Refund unused quota, and charge new quota that the client will spend locally. Returns None if none
        is wanted, or if the policy does not allow prefetching."""
        context.caller.use(GRANT)
        for name, count in (("wanted", asked.wanted), ("unused", asked.unused), ("at_ms", asked.at_ms)):
            if not 0 <= count <= INT64_MAX:
                raise InvalidArgument(f"{name} must be a whole number from 0 on, got {count}", field=name)
        if not self._uses_last_policies(may_be_partial):
            await self.documents.until_ready(context.deadline)
        rule = self._policies.rule(asked.policy)
        match = await self._match(asked, lambda: rule.match(caller_of(asked)), context.deadline)
        if match is None:
            raise InvalidArgument(f"{asked.policy} does not count this caller", field="policy")
        prefetch, counter = rule.policy.prefetch, self._policies.counter_of(match)
        shard_map, identity = self._backend.router.shard_map, context.identity
        shard = context.shard = shard_map.shard_of(counter.home)
        bound = None if match.is_shadow else outstanding_limit(match.limit, prefetch)
        if bound is not None and asked.unused:
            counters = (counter.packed, (taken_of(counter.group), counter.subject, bound.packed))
            op = ops.GiveBack(min(asked.unused, RATE_MAX), asked.at_ms, counters)
            # Shards detect duplicates by identity and op number. The refund is op 1, and the take below is op
            # 0.
            identity = identity and identity.numbered([1])
            if asked.wanted:
                run.refund(self._backend, [counter.home] * len(counters), op, identity)
            else:  # Wait, because the client may end its session as soon as it has the answer.
                await self._write(context, counter.home, op, identity)
        if bound is None or not asked.wanted:
            return None
        room_bytes = self._room_bytes >> shard_map.bits_of(shard)
        take = ops.Take(min(asked.wanted, RATE_MAX), prefetch, room_bytes, counter.packed)
        return await self._write(context, counter.home, take)

    def _uses_last_policies(self, may_be_partial: bool) -> bool:
        """Whether the caller accepts the last known policies of a shard that has had no leader for long."""
        copy = self.documents.copy
        return may_be_partial and not copy.is_complete and copy.lacks_only_leaders

    async def _match[T](self, sender: CallerFields, match: Callable[[], T], deadline: float) -> T:
        """Call `match`, in a thread if it could block the event loop."""
        if self._comparisons(sender) <= COMPARISONS_ON_LOOP:
            return match()
        return await Slices(self._turns, deadline).in_thread(match, "checks")

    def _comparisons(self, sender: CallerFields) -> int:
        """Return an upper bound of the work to match a caller with all policies. Raises: TooLarge."""
        count = self._policies.pattern_count
        if sender.endpoint is not None and len(sender.endpoint) > ENDPOINT_CHARS:
            # The added constant stands for the work of making the endpoint canonical.
            count = (count + ENDPOINT_CHARS) * -(-len(sender.endpoint) // ENDPOINT_CHARS)
        if count > self._backend.limits.check_patterns_max:
            self._check_comparisons(count)
        return count

    def _check_comparisons(self, count: int) -> None:
        self._guard.check_count("the request", "check_patterns_max", count, "comparisons with patterns")

    async def _charge(
        self,
        context: Context,
        checks: list[MatchedCheck],
        has_copies: bool,
        deadline: float,
        may_be_partial: bool = False,
    ) -> list[Outcome]:
        identity = context.identity
        if identity is not None and identity.body_hash is not None:
            await self._backend.record_body_hash(identity, deadline)
            # A request with an Idempotency-Key is not marked when it is retried, so assume that duplicates
            # exist.
            has_copies = True
        leaderless = self._leaderless if may_be_partial else None
        charging = Run(self._backend, self._turns, checks, deadline, identity, has_copies, leaderless)
        outcomes = await charging.charge(self._room_bytes)
        for outcome in outcomes:
            for counter, verdict in zip(outcome.check.counters, outcome.verdicts, strict=True):
                if verdict is not None and outcome.error is None:
                    self.verdict_counts[
                        counter.group.decode(), "allowed" if verdict.allowed else "refused"
                    ] += 1
                    if not verdict.allowed:
                        self._note_rejection(counter)
        if any(check.shadows for check in checks):
            # Number the shadow ops after the real ones, or a shard would take them for duplicates. A shard
            # got at most one real op per check.
            identity = identity and identity.numbered([len(checks)])
            charge = partial(Run.charge, room_bytes=self._room_bytes)
            await self._try_shadows(outcomes, charge, deadline, identity, leaderless)
            for outcome in outcomes:
                for name, _, tried in outcome.shadows:
                    self.verdict_counts[name, "allowed" if tried.allowed else "would_refuse"] += 1
                refusing = {name for name, _, tried in outcome.shadows if not tried.allowed}
                for counter in outcome.check.shadows:
                    if counter.name in refusing:
                        self._note_rejection(counter)
        return outcomes

    def _note_rejection(self, counter: Counter) -> None:
        if counter.group != OWN_GROUP:
            subject = counter.subject
        else:  # The subject of a limit that is given in a check may be a secret, unless it is a hash.
            subject = counter.home if counter.home.startswith(b"sha256:") else b""
        self._backend.view.rejections.note(counter.group, subject)

    async def _try_shadows(
        self,
        outcomes: list[Outcome],
        evaluate: Callable[[Run], Awaitable[list[Outcome]]],
        deadline: float,
        identity: RequestIdentity | None = None,
        leaderless: LeaderlessShards | None = None,
    ) -> None:
        """Fill in `Outcome.shadows` of the admitted checks. A shadow policy must not fail a request, so a
        counter whose shard fails or is late is left out, as are those beyond `check_counters_max`."""
        admitted = (each for each in outcomes if each.is_allowed and each.error is None)
        shadows = ((each, counter) for each in admitted for counter in each.check.shadows)
        tried = list(islice(shadows, self._backend.limits.check_counters_max))
        checks = [alone(counter, outcome.check.cost) for outcome, counter in tried]
        now = self._backend.runtime.now()
        deadline = now + min(SHADOW_S, (deadline - now) / 2)
        trial = Run(self._backend, self._turns, checks, deadline, identity, leaderless=leaderless)
        results = await evaluate(trial)
        for (outcome, _), result in zip(tried, results, strict=True):
            if result.error is None:
                outcome.shadows = [*outcome.shadows, *result.policy_verdicts]

    async def _write[R: Ok](
        self, context: Context, home: bytes, op: BaseOp[R], identity: RequestIdentity | None = None
    ) -> R:
        router, identity = self._backend.router, identity or context.identity
        shard = context.shard = router.shard_of(home)
        command = commands.encode(identity, (op,))
        answer = await router.write(shard, command, identity is not None, context.deadline, home)
        return answer.result_of(op)
