"""Puts a verdict into a response that the application, `on_refused` or another limit has made."""

import re
from typing import Any, Final

from kvstore.apps.limits.limiter import POLICY
from kvstore.apps.verdict import Verdict
from kvstore.rules.limits.headers import tightest_of

_STATE: Final = re.compile(r'"(?P<policy>[^"]+)";r=(?P<remaining>[0-9]{1,20});t=[0-9]+')


def status_of(status: int, verdict: Verdict) -> int:
    """Return the status for a response of `on_refused`. 200 is the frameworks' default and would signal
    success, so it is replaced by the verdict's status."""
    return verdict.status if status == 200 else status


def set_fields(headers: Any, verdict: Verdict) -> None:
    """Add the verdict's fields to a framework's mapping of headers. Of several limits on one request, the
    response reports the one that rejected it, or else the one with the least remaining."""
    other = _STATE.fullmatch(headers.get("RateLimit", ""))
    replaces = other is not None and "Retry-After" not in headers and _is_tighter(verdict, other)
    for name, value in verdict.headers.items():
        if replaces or name not in headers:
            headers[name] = value


def with_fields(
    headers: list[tuple[str, str]], fields: dict[str, str], verdict: Verdict
) -> list[tuple[str, str]]:
    """Like `set_fields`, for a list of headers and the verdict's `fields`. But the fields of the cluster's
    policies are added beside those that the application has set itself, unless those are of a local limit."""
    present = {name.lower(): value for name, value in headers}
    if not verdict.allowed:
        return [*headers, *(each for each in fields.items() if each[0].lower() not in present)]
    other = _STATE.fullmatch(present.get("ratelimit", ""))
    if other is not None and POLICY in (other["policy"], verdict.policy):
        if "retry-after" in present or not _is_tighter(verdict, other):
            return headers
        headers = [each for each in headers if each[0].lower() not in map(str.lower, fields)]
    return [*headers, *fields.items()]


def _is_tighter(verdict: Verdict, other: re.Match[str]) -> bool:
    tightest = tightest_of(verdict.judged)
    return tightest is not None and tightest.verdict.remaining < int(other["remaining"])
