"""The result of a rate limit check."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvstore.base.encoding.api import problem_document
from kvstore.errors import RateLimited, Unavailable
from kvstore.rules.limits.headers import PolicyVerdict, headers_of, tightest_of, whole_seconds


class Verdict(msgspec.Struct, frozen=True):
    """A limiter's answer to one request. It is true if the request is allowed."""

    allowed: bool
    """Whether the request may proceed."""
    retry_after: float = 0.0
    """The seconds after which the same request could pass; 0 if it is allowed."""
    delay: float = 0.0
    """For a leaky bucket: the seconds that an allowed request must wait before it proceeds."""
    is_outage: bool = False
    """True if the request was rejected because the cluster is unreachable, as with `on_outage: closed`."""
    judged: tuple[PolicyVerdict, ...] = ()
    """The verdict of each policy that matches the request."""
    would_refuse: tuple[str, ...] = ()
    """The shadow policies that would have rejected this allowed request."""

    def __bool__(self) -> bool:
        return self.allowed

    @property
    def is_blocked(self) -> bool:
        """Whether a rate of 0 rejected the request, so that waiting does not help."""
        return any(not each.limit.rate for each in self.judged)

    @property
    def policy(self) -> str | None:
        """The name of the tightest matching policy, or None."""
        tightest = tightest_of(self.judged)
        return None if tightest is None else tightest.policy

    @property
    def headers(self) -> dict[str, str]:
        """The headers for the HTTP response: the state of the tightest policy, and when to retry."""
        if self.is_outage:
            return {"Retry-After": str(max(1, whole_seconds(int(self.retry_after * 1000)))), **NOT_KEPT}
        return headers_of(self.judged)

    @property
    def status(self) -> int:
        """The HTTP status for a rejected request."""
        return 503 if self.is_outage else 429

    def problem(self) -> Mapping[str, Any]:
        """Return the response body for a rejected request (RFC 9457)."""
        if self.is_outage:
            return problem_document(Unavailable("rate limits cannot be checked at the moment"))
        names = [each.policy for each in self.judged if not each.verdict.allowed]
        detail = (
            f"the limit of {' and '.join(names)} is reached" if names else "the request exceeds a rate limit"
        )
        return problem_document(RateLimited(detail, **{"violated-policies": names}))


NOT_KEPT: Final = {"Cache-Control": "no-store"}
