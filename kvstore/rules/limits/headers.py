"""The response headers about rate limits: draft-ietf-httpapi-ratelimit-headers, and Retry-After.

RateLimit-Policy: "api-minute";q=100;w=60
RateLimit: "api-minute";r=57;t=21
"""

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.rules.limits.algorithms import Verdict
from kvstore.rules.limits.limit import Limit


class PolicyVerdict(NamedTuple):
    """One policy's verdict on a request. The name needs no escaping in a header (`documents.check_name`)."""

    policy: str
    limit: Limit
    verdict: Verdict


def never_passes(limit: Limit) -> Verdict:
    """The verdict on a request that even an unused counter would refuse, as under a rate of 0."""
    return Verdict(False, 0, limit.period_ms, limit.period_ms, 0)


def headers_of(evaluated: Sequence[PolicyVerdict]) -> dict[str, str]:
    """The headers for an allowed or refused request. Empty if no policy limits the request."""
    tightest = tightest_of(evaluated)
    if tightest is None:
        return {}
    name, limit, verdict = tightest
    headers = {
        "RateLimit-Policy": f'"{name}";q={limit.rate};w={whole_seconds(limit.period_ms)}',
        "RateLimit": f'"{name}";r={verdict.remaining};t={whole_seconds(verdict.reset_ms)}',
    }
    if not verdict.allowed:
        headers["Retry-After"] = str(max(1, whole_seconds(verdict.retry_after_ms)))
        headers["Cache-Control"] = "no-store"
    return headers


def tightest_of(evaluated: Sequence[PolicyVerdict]) -> PolicyVerdict | None:
    """The refusal with the longest wait or, if all policies allow, the verdict with the least remaining."""
    if len(evaluated) == 1:
        return None if evaluated[0].limit.only_counts else evaluated[0]
    limiting = [each for each in evaluated if not each.limit.only_counts]
    return min(limiting, key=_slack) if len(limiting) > 1 else limiting[0] if limiting else None


def _slack(evaluated: PolicyVerdict) -> tuple[bool, int, int, int]:
    verdict = evaluated.verdict
    return verdict.allowed, -verdict.retry_after_ms, verdict.remaining, -verdict.reset_ms


def whole_seconds(duration_ms: int) -> int:
    """Rounds up, so that a client that waits this long does not retry too early."""
    return -(-duration_ms // 1000)
