"""The routes of rate limits."""

from functools import partial
from itertools import compress
from typing import Any, Final, NotRequired, Required, TypedDict

import msgspec

from kvstore.base.encoding import api, bodies
from kvstore.base.encoding.value_count import limits_for_objects
from kvstore.base.runtime.turns import Slices
from kvstore.errors import InvalidArgument, RateLimited
from kvstore.extensions.limits.requests import Allowance, Numbers, OneCheck, Peek, Reset
from kvstore.extensions.limits.run import Outcome
from kvstore.extensions.limits.service import GRANT, RateLimits
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.items import failure_fields
from kvstore.ports.http.routes import IDENTITY, Parameter, Routes
from kvstore.rules.limits.headers import PolicyVerdict, headers_of, tightest_of
from kvstore.rules.limits.policy import OnFull, OnOutage
from kvstore.rules.limits.subject import hashed_key

_CHECK: Final = 'an object with "user", "key", "ip", "endpoint", "tier", "cost" or "limits"'
_ERRORS: Final = (415, 501, 503, 504)
_FIELDS_OF_A_CHECK: Final = 7
"""The most fields of a check, and also of each limit that is given inside a check."""


routes = Routes()
_post = partial(routes.add, "POST", grant=GRANT, body_limit="batch_bytes_max")


class Policy(Numbers, total=False):
    by: Required[str | list[str]]
    endpoints: str | list[str]
    rates: dict[str, int | str | None]
    on_outage: OnOutage
    on_full: OnFull
    prefetch: float | str
    shadow: bool


class Check(OneCheck, kw_only=True):
    """Either the fields of one check, or a list of `checks`."""

    checks: list[OneCheck] | None = None


class CheckedLimit(TypedDict, total=False):
    policy: Required[str]
    limit: Required[int | None]
    remaining: Required[int | None]
    count: int
    reset_ms: Required[int]
    period_ms: int
    revision: int
    at_ms: int


class ShadowVerdict(TypedDict):
    policy: str
    allowed: bool
    limit: int
    remaining: int


class VerdictFields(TypedDict, total=False):
    allowed: bool
    policy: str | None
    retry_after_ms: int
    at_ms: int | None
    delay_ms: int
    limits: list[CheckedLimit]
    shadow: list[ShadowVerdict]


class CheckResult(VerdictFields, total=False):
    status: int
    code: str
    detail: str
    retryable: bool
    leaderless_shard: int
    leaderless_ms: int


class Checked(VerdictFields, total=False):
    results: list[CheckResult]


class Peeked(VerdictFields, total=False):
    """`key` is the hash under which the given API key is counted, and under which the gateway stores it."""

    key: str


class ResetDone(TypedDict):
    reset: bool
    at_ms: int


class Allowed(TypedDict):
    granted: int
    ttl_ms: int
    at_ms: NotRequired[int | None]


@_post(
    "/v1/limits/check",
    parameters=(Parameter("enforce", "boolean", "Answer a refusal with 429."),),
    headers=(*IDENTITY, "KV-Attempt", "KV-Partial"),
    body=Check,
    answers={200: ("The verdict, or one result for each check.", Checked)},
    errors=(413, 422, 429, 507, *_ERRORS),
)
async def limit_check(limits: RateLimits, exchange: Exchange) -> None:
    """Charge all rate limits that apply to a request, or none if one refuses. Several checks in one body are
    independent of each other."""
    body = _body(exchange, Check, f'{_CHECK}, or with "checks", a list of such')
    if body.checks is not None and msgspec.structs.replace(body, checks=None) != Check():
        raise InvalidArgument("give the fields of a check either inside $.checks or without that list")
    enforces, is_retry = api.flag_of(exchange.query, "enforce"), api.attempt_of(exchange.request.headers) > 1
    if body.checks is None:
        _answer_one(exchange, await limits.check(exchange, body, is_retry), enforces)
        return
    if enforces:
        raise InvalidArgument("enforce is for a single check", parameter="enforce")
    outcomes = await limits.check_many(exchange, body.checks, is_retry, _may_be_partial(exchange))
    slices, results = Slices(limits.documents.copy.turns), []
    for each in outcomes:
        await slices.pause()
        results.append(failure_fields(each.error) if each.error else _fields(each, each.policy_verdicts))
    exchange.reply({"results": results})


@_post(
    "/v1/limits/peek",
    body=Peek,
    answers={200: ("The verdict.", Peeked)},
    errors=(404, *_ERRORS),
    only_reads=lambda _: True,
)
async def limit_peek(limits: RateLimits, exchange: Exchange) -> None:
    """Evaluate a check without charging it, or read one subject's counter of one policy."""
    peek = _body(exchange, Peek, f'{_CHECK}, or with "policy" and "subject"')
    outcome = await limits.peek(exchange, peek)
    key = {"key": hashed_key(peek.key)} if peek.key else {}
    exchange.reply(_fields(outcome, outcome.policy_verdicts) | key)


@_post(
    "/v1/limits/reset",
    headers=IDENTITY,
    body=Reset,
    answers={200: ("The counter is at zero.", ResetDone)},
    errors=(422, 429, *_ERRORS),
    audit="limit reset",
)
async def limit_reset(limits: RateLimits, exchange: Exchange) -> None:
    """Set a subject's counter back to zero."""
    body = _body(exchange, Reset, 'an object with "policy" and "subject"')
    # Do not log the subject, which may be an API key.
    exchange.act.note(policy=(body.policy or body.name or "").encode())
    result = await limits.reset(exchange, body)
    exchange.reply(ResetDone(reset=result.existed, at_ms=result.clock_ms))


@_post(
    "/v1/limits/allowances",
    headers=(*IDENTITY, "KV-Partial"),
    body=Allowance,
    answers={200: ("The process may spend `granted` admissions within `ttl_ms`.", Allowed)},
    errors=(404, 422, 429, 507, *_ERRORS),
)
async def limit_allowance(limits: RateLimits, exchange: Exchange) -> None:
    """Take an allowance: quota that is charged now and spent later by the client. Also refund unused
    quota."""
    body = _body(exchange, Allowance, 'an object with "policy", "wanted" and the fields of a caller')
    taken = await limits.take_allowance(exchange, body, _may_be_partial(exchange))
    if taken is None:
        exchange.reply(Allowed(granted=0, ttl_ms=0, at_ms=None))
    else:
        exchange.reply(Allowed(granted=taken.granted, ttl_ms=taken.life_ms, at_ms=taken.clock_ms))


def _may_be_partial(exchange: Exchange) -> bool:
    if (asked := exchange.request.headers.get("KV-Partial")) not in (None, "1"):
        raise InvalidArgument(f"KV-Partial: expected 1, got {asked!r:.80}")
    return asked is not None


def _body[T](exchange: Exchange, kind: type[T], expected: str) -> T:
    backend, request = exchange.service.backend, exchange.request
    backend.guard.check_bytes("the body", "check_bytes_max", len(request.body))
    limits = limits_for_objects(backend.limits.body_objects_max, _FIELDS_OF_A_CHECK)
    return bodies.decode(kind, request.headers, request.body, expected, limits)


def _answer_one(exchange: Exchange, outcome: Outcome, enforces: bool) -> None:
    verdicts = outcome.policy_verdicts
    content, headers = _fields(outcome, verdicts), headers_of(verdicts)
    is_error = enforces and not outcome.is_allowed
    # Retry-After and Cache-Control belong only to a 429.
    lines = [f"{name}: {value}\r\n" for name, value in headers.items() if is_error or name[:4] == "Rate"]
    head = "".join(lines).encode()
    if is_error:
        exchange.shard = None  # a 429 has no KV-Shard header
        facts = {
            "violated-policies": [each.policy for each in verdicts if not each.verdict.allowed],
            **content,
        }
        exchange.fail(RateLimited(f"the limit of {content['policy']} is reached", **facts), head)
    else:
        exchange.reply(
            content, 200, head + REPLAYED if outcome.is_replayed and verdicts else head, content["at_ms"]
        )


def _fields(outcome: Outcome, verdicts: list[PolicyVerdict]) -> dict[str, Any]:
    """Return the `VerdictFields` of one check."""
    tightest, clocks, limits, delay_ms = tightest_of(verdicts), outcome.at_ms, [], 0
    for policy, limit, verdict in verdicts:
        shown: dict[str, Any] = {
            "policy": policy,
            "limit": limit.rate,
            "remaining": verdict.remaining,
            "reset_ms": verdict.reset_ms,
            "period_ms": limit.period_ms,
            "revision": limit.revision,
        }
        if limit.only_counts:
            shown |= {"limit": None, "remaining": None, "count": limit.rate - verdict.remaining}
        limits.append(shown)
        delay_ms = max(delay_ms, verdict.delay_ms)
    if len(clocks) > 1:
        evaluated = compress(outcome.shards, (each is not None for each in outcome.verdicts))
        for shown, shard in zip(limits, evaluated, strict=True):
            # A shard that failed reported no time. The check still has a verdict if another shard refused it.
            if shard in clocks:
                shown["at_ms"] = clocks[shard]
    fields: dict[str, Any] = {
        "allowed": outcome.is_allowed,
        "policy": None if tightest is None else tightest.policy,
        "retry_after_ms": 0 if tightest is None else tightest.verdict.retry_after_ms,
        "at_ms": next(iter(clocks.values()), None),
        "delay_ms": delay_ms,
        "limits": limits,
    }
    if outcome.shadows:
        # Kept out of `limits`, which lists the enforced policies.
        fields["shadow"] = [
            ShadowVerdict(
                policy=policy, allowed=verdict.allowed, limit=limit.rate, remaining=verdict.remaining
            )
            for policy, limit, verdict in outcome.shadows
        ]
    return fields
