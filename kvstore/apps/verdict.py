"""What a program learns of a request that it checks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvstore.errors import RateLimited, Unavailable
from kvstore.limiter.headers import PolicyVerdict, headers_of, tightest_of, whole_seconds
from kvstore.wire.api import problem_document


class Verdict(msgspec.Struct, frozen=True):
    allowed: bool
    retry_after: float = 0.0
    """Seconds after which the same request could pass; 0 if it is allowed."""
    delay: float = 0.0
    """Leaky buckets: seconds that an allowed request has to wait for its turn."""
    is_outage: bool = False
    """Refused because the cluster cannot be asked, by a policy that is `closed` then."""
    judged: tuple[PolicyVerdict, ...] = ()
    """What each policy said that counts the request."""

    @property
    def policy(self) -> str | None:
        """The tightest of them."""
        tightest = tightest_of(self.judged)
        return None if tightest is None else tightest.policy

    @property
    def headers(self) -> dict[str, str]:
        """Fields for the answer: the tightest policy, and when to come again."""
        if self.is_outage:
            return {"Retry-After": str(max(1, whole_seconds(int(self.retry_after * 1000)))), **NOT_KEPT}
        return headers_of(self.judged)

    @property
    def status(self) -> int:
        """Of the answer to a refused request."""
        return 503 if self.is_outage else 429

    def problem(self) -> Mapping[str, Any]:
        """The body of that answer (RFC 9457)."""
        if self.is_outage:
            return problem_document(Unavailable("rate limits cannot be checked at the moment"))
        names = [each.policy for each in self.judged if not each.verdict.allowed]
        detail = f"the limit of {' and '.join(names)} is reached"
        return problem_document(RateLimited(detail, **{"violated-policies": names}))


NOT_KEPT: Final = {"Cache-Control": "no-store"}
