"""Rate limits over HTTP: checks and what belongs to them, and the documents of policies."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from kvstore.errors import CostTooHigh, InvalidArgument, KvError, NotFound, RateLimited, TooLarge
from kvstore.http.messages import Request
from kvstore.limiter.allowance import outstanding_limit
from kvstore.limiter.headers import Judged, headers_of, tightest_of
from kvstore.limiter.limit import RATE_MAX, Algorithm
from kvstore.limiter.matching import Rule
from kvstore.limiter.policy import LOG_COST_MAX, check_name, document_of, parse_new_policy, parse_own_limit
from kvstore.limiter.subject import Caller, caller, parse_subject
from kvstore.node.api.body_mark import mark_body
from kvstore.node.api.context import Context
from kvstore.node.api.documents import DocumentRoutes
from kvstore.node.api.items import failure_fields
from kvstore.node.limits import (
    POLICIES_MAX,
    PREFIX,
    Check,
    Counted,
    Done,
    Limits,
    Outcome,
    packed_counters,
)
from kvstore.node.replication.calls import Answer
from kvstore.store import commands, counter_commands
from kvstore.store.counters import taken_of
from kvstore.store.results import error_of
from kvstore.wire import api, limit_bodies
from kvstore.wire.limit_bodies import CallerBody, CheckBody

CHECKS_MAX: Final = 1000
OWN_LIMITS_MAX: Final = 16

POLICIES: Final = DocumentRoutes(
    PREFIX,
    "policy",
    "policies",
    POLICIES_MAX,
    lambda document: document_of(parse_new_policy(document)),
    lambda context: context.rate_limits.policies,
)


def check(context: Context, request: Request, query: api.Query) -> None:
    body = limit_bodies.checks_body(request.headers, request.body)
    enforces = api.flag_of(query, "enforce")
    if body.checks is None:
        POLICIES.when_whole(context, request, partial(_check_one, context, request, body, enforces))
        return
    if enforces:
        raise InvalidArgument("enforce is for a single check", parameter="enforce")
    if len(body.checks) > CHECKS_MAX:
        raise TooLarge(
            f"the request has {len(body.checks)} checks, at most {CHECKS_MAX} are taken",
            limit="checks_max",
            max=CHECKS_MAX,
            size=len(body.checks),
        )
    POLICIES.when_whole(context, request, partial(_check_many, context, request, body.checks))


# ---- checks --------------------------------------------------------------------------------------


def _check_one(context: Context, request: Request, body: CheckBody, enforces: bool) -> None:
    limits = context.rate_limits
    made = _check_of(limits, body)
    _charge(context, request, [made], partial(_answer_one, context, request, enforces))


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


def _verdict(outcome: Outcome, judged: list[Judged]) -> dict[str, Any]:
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


def _check_many(context: Context, request: Request, bodies: list[CheckBody]) -> None:
    limits = context.rate_limits
    made: list[Check] = []
    faults: dict[int, KvError] = {}
    for number, body in enumerate(bodies):
        try:
            made.append(_check_of(limits, body))
        except InvalidArgument as fault:
            # The checks of one request may come from callers who do not know of each other.
            faults[number] = fault
            made.append(Check([], 1))
    _charge(context, request, made, partial(_answer_many, context, request, faults))


def _answer_many(
    context: Context, request: Request, faults: dict[int, KvError], outcomes: list[Outcome]
) -> None:
    _count(context, outcomes)
    results = []
    for number, outcome in enumerate(outcomes):
        error = faults.get(number) or outcome.error
        if error is None:
            results.append(_verdict(outcome, outcome.judged))
        else:
            results.append(failure_fields(error))
    context.respond_content(request, 200, {"results": results}, context.head(request))


# ---- looking, forgetting, taking in advance ------------------------------------------------------


def peek(context: Context, request: Request, query: api.Query) -> None:
    body = limit_bodies.peek_body(request.headers, request.body)
    POLICIES.when_whole(context, request, partial(_peek, context, request, body))


def _peek(context: Context, request: Request, body: limit_bodies.PeekBody) -> None:
    limits = context.rate_limits
    if body.policy is None:
        made = _check_of(limits, body)
    else:
        match = _rule(limits, body.policy).match_subject(parse_subject(body.subject))
        counted = []
        if match is not None:
            # Of no revision: the numbers count that the subject was last charged by, say those of its tier.
            limit = msgspec.structs.replace(match.limit, revision=0)
            counted.append(limits.policy_counter(match.policy, match.subject, limit))
        made = Check(counted, body.cost)

    def done(outcomes: list[Outcome]) -> None:
        [outcome] = outcomes
        if outcome.error is not None:
            context.fail(request, outcome.error)
        else:
            context.respond_content(request, 200, _verdict(outcome, outcome.judged), context.head(request))

    limits.look([made], context.deadline(request), done)


def _rule(limits: Limits, policy: str) -> Rule:
    rule = limits.rules.get(policy)
    if rule is None:
        raise NotFound(f"there is no policy {policy!r:.80}", policy=policy[:80])
    return rule


def reset(context: Context, request: Request, query: api.Query) -> None:
    body = limit_bodies.reset_body(request.headers, request.body)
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
    body = limit_bodies.allowance_body(request.headers, request.body)
    for name, count in (("wanted", body.wanted), ("unused", body.unused), ("at_ms", body.at_ms)):
        if not 0 <= count <= api.INT64_MAX:
            raise InvalidArgument(f"{name} must be a whole number from 0 on, got {count}", field=name)
    POLICIES.when_whole(context, request, partial(_take, context, request, body))


def _take(context: Context, request: Request, body: limit_bodies.AllowanceBody) -> None:
    limits = context.rate_limits
    rule = _rule(limits, body.policy)
    match = rule.match(_caller_of(body))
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
