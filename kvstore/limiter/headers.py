"""The headers that tell a caller about its limits: draft-ietf-httpapi-ratelimit-headers, and Retry-After.

RateLimit-Policy: "api-minute";q=100;w=60
RateLimit: "api-minute";r=57;t=21
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.limiter.algorithms import Verdict
from kvstore.limiter.limit import Limit


class PolicyVerdict(NamedTuple):
    """What one policy said to a request. Names of policies need no escape (`policy.check_name`)."""

    policy: str
    limit: Limit
    verdict: Verdict


def headers_of(judged: Sequence[PolicyVerdict]) -> dict[str, str]:
    """The headers of an answer, also of one that refuses. Empty if nothing is limited."""
    tightest = tightest_of(judged)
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


def tightest_of(judged: Sequence[PolicyVerdict]) -> PolicyVerdict | None:
    """Of those that refuse the one that does so longest, else the one with the least left."""
    limiting = [each for each in judged if not each.limit.only_counts]
    return min(limiting, key=_room) if len(limiting) > 1 else limiting[0] if limiting else None


def _room(judged: PolicyVerdict) -> tuple[bool, int, int, int]:
    verdict = judged.verdict
    return verdict.allowed, -verdict.retry_after_ms, verdict.remaining, -verdict.reset_ms


def whole_seconds(duration_ms: int) -> int:
    """Rounded up: who comes back then is not too early."""
    return -(-duration_ms // 1000)
