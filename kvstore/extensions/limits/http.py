"""Rate limits over HTTP: checks and what belongs to them, and the documents of policies."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from kvstore.documents import check_name
from kvstore.errors import CostTooHigh, InvalidArgument, KvError, NotFound, RateLimited, TooLarge
from kvstore.extensions.limits.service import PREFIX, Check, Counted, Done, Limits, Outcome, packed_counters
from kvstore.http.messages import Request
from kvstore.limiter.allowance import outstanding_limit
from kvstore.limiter.headers import PolicyVerdict, headers_of, tightest_of
from kvstore.limiter.limit import RATE_MAX, Algorithm
from kvstore.limiter.matching import Match, Rule
from kvstore.limiter.policy import LOG_COST_MAX, document_of, parse_new_policy, parse_own_limit
from kvstore.limiter.subject import Caller, caller, parse_subject
from kvstore.node.replication.calls import Answer
from kvstore.ports.http.context import Context, mark_body
from kvstore.ports.http.documents import DocumentRoutes
from kvstore.ports.http.items import failure_fields
from kvstore.runtime.turns import Slices
from kvstore.store import commands
from kvstore.store.counters import ops as counter_commands
from kvstore.store.counters.apply import taken_of
from kvstore.store.results import error_of
from kvstore.wire import api, limit_bodies
from kvstore.wire.limit_bodies import CallerBody, CheckBody

OWN_LIMITS_MAX: Final = 16
COMPARISONS_ON_LOOP: Final = 20_000
"""A check that takes more, about 10 ms, is matched in a thread."""
ENDPOINT_CHARS: Final = 128
"""An endpoint takes one more comparison with each pattern for so many characters."""

T = TypeVar("T")

POLICIES: Final = DocumentRoutes(
    PREFIX,
    "policy",
    "policies",
    lambda document: document_of(parse_new_policy(document)),
    lambda context: context.rate_limits.policies,
)


def check(context: Context, request: Request, query: api.Query) -> None:
    body = limit_bodies.checks_body(request.headers, _body(context, request))
    enforces = api.flag_of(query, "enforce")
    if body.checks is None:
        POLICIES.when_whole(context, request, partial(_check_one, context, request, body, enforces))
        return
    if enforces:
        raise InvalidArgument("enforce is for a single check", parameter="enforce")
    if len(body.checks) > context.limits.checks_max:
        raise _too_many("checks", "checks_max", context.limits.checks_max, len(body.checks))
    checks = body.checks
    POLICIES.when_whole(
        context, request, lambda: context.answer_by(request, _check_many(context, request, checks))
    )


def _body(context: Context, request: Request) -> bytes:
    if len(request.body) > context.limits.check_bytes_max:
        raise api.too_large("the body", "check_bytes_max", context.limits.check_bytes_max, len(request.body))
    limit_bodies.check_objects(request.headers, request.body, context.limits.body_objects_max)
    return request.body


def _too_many(what: str, limit: str, most: int, size: int) -> TooLarge:
    return TooLarge(f"the request has {size} {what}, {limit} is {most}", limit=limit, max=most, size=size)


# ---- matching ------------------------------------------------------------------------------------


def _comparisons(context: Context, body: CallerBody) -> int:
    """What it takes at most to find the policies that count a caller. Raises: TooLarge."""
    count = context.rate_limits.pattern_count
    if body.endpoint is not None and len(body.endpoint) > ENDPOINT_CHARS:
        # Reading the endpoint is work too.
        count = (count + ENDPOINT_CHARS) * -(-len(body.endpoint) // ENDPOINT_CHARS)
    _check_comparisons(context, count)
    return count


def _check_comparisons(context: Context, count: int) -> None:
    if count > context.limits.check_patterns_max:
        raise _too_many(
            "comparisons with patterns", "check_patterns_max", context.limits.check_patterns_max, count
        )


def _matched(
    context: Context, request: Request, body: CallerBody, match: Callable[[], T], go_on: Callable[[T], None]
) -> None:
    """Go on with what `match` finds for a caller: at once, unless that would hold up the loop."""
    if _comparisons(context, body) <= COMPARISONS_ON_LOOP:
        go_on(match())
        return

    async def wait() -> None:
        slices = Slices(context.rate_limits.policies.turns, context.deadline(request))
        go_on(await slices.in_thread(match, "checks"))

    context.answer_by(request, wait())


# ---- checks --------------------------------------------------------------------------------------


def _check_one(context: Context, request: Request, body: CheckBody, enforces: bool) -> None:
    def go_on(made: Check) -> None:
        _charge(context, request, [made], partial(_answer_one, context, request, enforces))

    _matched(context, request, body, partial(_check_of, context.rate_limits, body), go_on)


def _charge(context: Context, request: Request, checks: list[Check], done: Done) -> None:
    limits, deadline = context.rate_limits, context.deadline(request)
    identity, attempt = context.identity(request), api.attempt_of(request.headers)
    if identity is None or identity.body_hash is None:
        limits.run(checks, identity, deadline, done, has_copies=attempt > 1)
        return

    async def mark_and_run() -> None:
        # Another body may name others, who are counted in other shards.
        await mark_body(context, identity, deadline)
        # Whatever sends requests with such keys does not say which of them are copies.
        limits.run(checks, identity, deadline, done, has_copies=True)

    context.answer_by(request, mark_and_run())


def _check_of(limits: Limits, body: CheckBody) -> Check:
    """Raises: InvalidArgument, CostTooHigh."""
    if len(body.limits) > OWN_LIMITS_MAX:
        raise InvalidArgument(f"limits: at most {OWN_LIMITS_MAX} of them, got {len(body.limits)}")
    own = [parse_own_limit(each, f"limits[{number}].") for number, each in enumerate(body.limits)]
    counted = limits.counted(_caller_of(body), own)
    if len(counted) > counter_commands.COUNTERS_MAX:
        most = counter_commands.COUNTERS_MAX
        raise InvalidArgument(f"{len(counted)} policies and limits count this check, at most {most} may")
    if len({(each.group, each.subject) for each in counted}) < len(counted):
        raise InvalidArgument("limits: two of them have the same name and subject", field="limits")
    cost = body.cost
    if not 1 <= cost <= RATE_MAX:
        raise InvalidArgument(f"cost must be a whole number from 1 on, got {cost}", field="cost")
    if cost > 1:
        for each in counted:
            _check_cost(each, cost)
    return Check(counted, cost)


def _caller_of(body: CallerBody) -> Caller:
    user = body.user if body.user is None or isinstance(body.user, str) else str(body.user)
    return caller(user, body.key, body.ip, body.endpoint, body.tier)


def _check_cost(counted: Counted, cost: int) -> None:
    most = counted.limit.capacity
    if counted.limit.algorithm is Algorithm.SLIDING_LOG:
        most = min(most, LOG_COST_MAX)
    if cost > most:
        raise CostTooHigh(
            f"a cost of {cost} could never pass {counted.name}, which takes {most} at once",
            field="cost",
            policy=counted.name,
            max=most,
        )


def _answer_one(context: Context, request: Request, enforces: bool, outcomes: list[Outcome]) -> None:
    [outcome] = outcomes
    _count(context, outcomes)
    if outcome.error is not None:
        context.fail(request, outcome.error)
        return
    judged = outcome.judged
    fields = headers_of(judged)
    content = _verdict(outcome, judged)
    if enforces and not outcome.is_allowed:
        refusing = [each.policy for each in judged if not each.verdict.allowed]
        facts = {"violated-policies": refusing, **content}
        error = RateLimited(f"the limit of {content['policy']} is reached", **facts)
        context.fail(request, error, _lines(fields))
        return
    clock_ms = None
    if len(outcome.at_ms) == 1:
        [(request.shard, clock_ms)] = outcome.at_ms.items()
    head = context.head(request, clock_ms) + _lines(
        {name: fields[name] for name in fields if name[:4] == "Rate"}
    )
    if outcome.is_replayed and judged:
        head += b"Idempotency-Replayed: true\r\n"
    context.respond_content(request, 200, content, head)


def _lines(fields: dict[str, str]) -> bytes:
    return "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode()


def _verdict(outcome: Outcome, judged: list[PolicyVerdict]) -> dict[str, Any]:
    tightest = tightest_of(judged)
    clocks = outcome.at_ms
    limits = []
    for policy, limit, verdict in judged:
        shown: dict[str, Any] = {"policy": policy, "limit": limit.rate, "remaining": verdict.remaining}
        if limit.only_counts:
            shown |= {"limit": None, "remaining": None, "count": limit.rate - verdict.remaining}
        shown |= {"reset_ms": verdict.reset_ms, "period_ms": limit.period_ms, "revision": limit.revision}
        limits.append(shown)
    content = {
        "allowed": outcome.is_allowed,
        "policy": None if tightest is None else tightest.policy,
        "retry_after_ms": 0 if tightest is None else tightest.verdict.retry_after_ms,
        "at_ms": next(iter(clocks.values()), None),
        "delay_ms": max((each.verdict.delay_ms for each in judged), default=0),
        "limits": limits,
    }
    if len(clocks) > 1:
        for shown, counted in zip(limits, outcome.check.counted, strict=False):
            shown["at_ms"] = clocks[counted.shard]
    return content


def _count(context: Context, outcomes: list[Outcome]) -> None:
    # By group: callers make up the names of their own limits.
    counts = Counter(
        (counted.group, verdict.allowed)
        for outcome in outcomes
        if outcome.error is None
        for counted, verdict in zip(outcome.check.counted, outcome.verdicts, strict=True)
        if verdict is not None
    )
    for (group, is_allowed), count in counts.items():
        verdict = "allowed" if is_allowed else "refused"
        context.metrics.limit_checks.of(group.decode(), verdict).value += count


async def _check_many(context: Context, request: Request, bodies: list[CheckBody]) -> None:
    limits, counters_max = context.rate_limits, context.limits.check_counters_max
    # The checks of one request may come from callers who do not know of each other: each has its own error.
    faults: dict[int, KvError] = {}
    comparisons: dict[int, int] = {}
    for number, body in enumerate(bodies):
        try:
            comparisons[number] = _comparisons(context, body)
        except TooLarge as fault:
            faults[number] = fault
    _check_comparisons(context, sum(comparisons.values()))
    slices = Slices(limits.policies.turns, context.deadline(request))
    made, counter_count = [Check([], 1)] * len(bodies), 0
    for number, count in comparisons.items():
        await slices.pause()
        try:
            if count <= COMPARISONS_ON_LOOP:
                made[number] = _check_of(limits, bodies[number])
            else:
                made[number] = await slices.in_thread(partial(_check_of, limits, bodies[number]), "checks")
        except InvalidArgument as fault:
            faults[number] = fault
        counter_count += len(made[number].counted)
        if counter_count > counters_max:
            raise _too_many("counters or more", "check_counters_max", counters_max, counter_count)

    def done(outcomes: list[Outcome]) -> None:
        context.answer_by(request, _answer_many(context, request, faults, outcomes))

    _charge(context, request, made, done)


async def _answer_many(
    context: Context, request: Request, faults: dict[int, KvError], outcomes: list[Outcome]
) -> None:
    _count(context, outcomes)
    slices, results = Slices(context.rate_limits.policies.turns), []
    for number, outcome in enumerate(outcomes):
        await slices.pause()
        error = faults.get(number) or outcome.error
        if error is None:
            results.append(_verdict(outcome, outcome.judged))
        else:
            results.append(failure_fields(error))
    context.respond_content(request, 200, {"results": results}, context.head(request))


# ---- looking, forgetting, taking in advance ------------------------------------------------------


def peek(context: Context, request: Request, query: api.Query) -> None:
    body = limit_bodies.peek_body(request.headers, _body(context, request))
    POLICIES.when_whole(context, request, partial(_peek, context, request, body))


def _peek(context: Context, request: Request, body: limit_bodies.PeekBody) -> None:
    limits = context.rate_limits
    if body.policy is None:
        _matched(context, request, body, partial(_check_of, limits, body), partial(_look, context, request))
        return
    match = _rule(limits, body.policy).match_subject(parse_subject(body.subject))
    counted = []
    if match is not None:
        # Of no revision: the numbers count that the subject was last charged by, say those of its tier.
        limit = msgspec.structs.replace(match.limit, revision=0)
        counted.append(limits.policy_counter(match.policy, match.subject, limit))
    _look(context, request, Check(counted, body.cost))


def _look(context: Context, request: Request, made: Check) -> None:
    def done(outcomes: list[Outcome]) -> None:
        [outcome] = outcomes
        if outcome.error is not None:
            context.fail(request, outcome.error)
        else:
            context.respond_content(request, 200, _verdict(outcome, outcome.judged), context.head(request))

    context.rate_limits.look([made], context.deadline(request), done)


def _rule(limits: Limits, policy: str) -> Rule:
    rule = limits.rules.get(policy)
    if rule is None:
        raise NotFound(f"there is no policy {policy!r:.80}", policy=policy[:80])
    return rule


def reset(context: Context, request: Request, query: api.Query) -> None:
    body = limit_bodies.reset_body(request.headers, _body(context, request))
    POLICIES.when_whole(context, request, partial(_reset, context, request, body))


def _reset(context: Context, request: Request, body: limit_bodies.ResetBody) -> None:
    limits = context.rate_limits
    if body.policy is not None:
        whose = parse_subject(body.subject)
        _rule(limits, body.policy).match_subject(whose)
        place = limits.policy_place(body.policy, whose)
    elif isinstance(body.subject, str) and body.subject:
        place = limits.own_place(check_name(body.name), body.subject)
    else:
        raise InvalidArgument("subject must be the text that the checks gave", field="subject")
    identity = context.identity(request)
    group, subject, request.shard = place

    def done(answer: Answer | None, error: BaseException | None) -> None:
        result = _result_of(context, request, answer, error)
        if result is not None:
            context.respond_content(
                request, 200, {"reset": result[2], "at_ms": result[1]}, context.head(request)
            )

    command = commands.encode(identity, (counter_commands.Reset(group, subject),))
    _write(context, request, command, identity is not None, done)


def _result_of(
    context: Context, request: Request, answer: Answer | None, error: BaseException | None
) -> list[Any] | None:
    """The result of a command's one op; None: the request was answered with what went wrong."""
    if answer is not None:
        result: list[Any] = answer.result.results[0]
        error = error_of(result)
        if error is None:
            return result
    assert error is not None, "neither answer nor error"
    context.fail(request, error)
    return None


def allowances(context: Context, request: Request, query: api.Query) -> None:
    body = limit_bodies.allowance_body(request.headers, _body(context, request))
    for name, count in (("wanted", body.wanted), ("unused", body.unused), ("at_ms", body.at_ms)):
        if not 0 <= count <= api.INT64_MAX:
            raise InvalidArgument(f"{name} must be a whole number from 0 on, got {count}", field=name)
    POLICIES.when_whole(context, request, partial(_match_and_take, context, request, body))


def _match_and_take(context: Context, request: Request, body: limit_bodies.AllowanceBody) -> None:
    rule = _rule(context.rate_limits, body.policy)
    take = partial(_take, context, request, body, rule)
    _matched(context, request, body, lambda: rule.match(_caller_of(body)), take)


def _take(
    context: Context, request: Request, body: limit_bodies.AllowanceBody, rule: Rule, match: Match | None
) -> None:
    limits = context.rate_limits
    if match is None:
        raise InvalidArgument(f"{body.policy} does not count this caller", field="policy")
    prefetch, counted = rule.policy.prefetch, limits.policy_counter(match.policy, match.subject, match.limit)
    request.shard = counted.shard
    bound = outstanding_limit(match.limit, prefetch)
    identity = context.identity(request)
    if bound is not None and body.unused:
        counters = (
            *packed_counters((counted,)),
            (taken_of(counted.group), counted.subject, bound.packed),
        )
        whose = limits.fresh_identity()
        if identity is not None:
            whose = msgspec.structs.replace(identity, first_index=1)
        unused = min(body.unused, RATE_MAX)
        limits.give_back(counted.shard, counter_commands.GiveBack(unused, body.at_ms, counters), whose)
    if bound is None or not body.wanted:
        content = {"granted": 0, "ttl_ms": 0, "at_ms": None}
        context.respond_content(request, 200, content, context.head(request))
        return

    def done(answer: Answer | None, error: BaseException | None) -> None:
        result = _result_of(context, request, answer, error)
        if result is not None:
            _, at_ms, granted, life_ms = result
            content = {"granted": granted, "ttl_ms": life_ms, "at_ms": at_ms}
            context.respond_content(request, 200, content, context.head(request))

    [counter] = packed_counters((counted,))
    op = counter_commands.Take(min(body.wanted, RATE_MAX), prefetch, limits.room_bytes, counter)
    _write(context, request, commands.encode(identity, (op,)), identity is not None, done)


def _write(
    context: Context,
    request: Request,
    command: bytes,
    is_identified: bool,
    done: Callable[[Answer | None, BaseException | None], None],
) -> None:
    assert request.shard is not None
    context.router.write_then(request.shard, command, is_identified, context.deadline(request), done)
