"""When certificates begin and end, and what an operator should know of that."""

from __future__ import annotations

import ssl
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

WARNING_S: Final = 14 * 86_400.0
"""How long before its end a certificate is worth a warning."""
EXPIRED: Final = "has expired"
NOT_YET_VALID: Final = "is not valid yet"

Described = Mapping[str, Any]
"""A certificate as `getpeercert` describes it."""


class Period(NamedTuple):
    """Of one certificate, in seconds since 1970. `name` is for messages."""

    name: str
    begins_at: float
    ends_at: float
    is_needed: bool = True
    """False for an authority that may be a leftover in its file: it counts only until it ends."""

    def warning(self, now: float) -> str:
        if self.is_needed and now < self.begins_at:
            return f"{self.name} {NOT_YET_VALID}"
        left_s = self.ends_at - now
        if left_s <= 0:
            return f"{self.name} {EXPIRED}"
        return f"{self.name} expires in {left_s / 86_400:.0f} days" if left_s < WARNING_S else ""


class Dates(NamedTuple):
    """Of all certificates that one side of a connection depends on."""

    periods: tuple[Period, ...]

    def warning(self, now: float) -> str:
        """Empty if there is nothing to say."""
        return "; ".join(filter(None, (each.warning(now) for each in self._in_force(now))))

    def seconds_left(self, now: float) -> float:
        """Until the first of them ends; negative once it has."""
        return min((each.ends_at - now for each in self._in_force(now)), default=float("inf"))

    def _in_force(self, now: float) -> list[Period]:
        return [each for each in self.periods if each.is_needed or now < each.ends_at]


def chain_periods(file: str, chain: Sequence[Described]) -> list[Period]:
    """Of a certificate and the intermediate authorities that follow it in `file`."""
    return [_period(_authority(each, file) if number else file, each) for number, each in enumerate(chain)]


def authority_periods(
    file: str, authorities: Sequence[Described], chain: Sequence[Described]
) -> list[Period]:
    """Of the authorities in `file`. Needed are those above `chain`, or else the one that ends last."""
    issuers = {each["issuer"] for each in chain}
    while above := {each["issuer"] for each in authorities if each["subject"] in issuers} - issuers:
        issuers |= above
    last = max(authorities, key=lambda each: ssl.cert_time_to_seconds(each["notAfter"]), default=None)
    is_own = any(each["subject"] in issuers for each in authorities)
    return [
        _period(
            _authority(each, file), each, is_needed=each["subject"] in issuers if is_own else each is last
        )
        for each in authorities
    ]


def _period(name: str, certificate: Described, *, is_needed: bool = True) -> Period:
    begins_at, ends_at = (ssl.cert_time_to_seconds(certificate[field]) for field in ("notBefore", "notAfter"))
    return Period(name, begins_at, ends_at, is_needed)


def _authority(certificate: Described, file: str) -> str:
    subject = dict(part for parts in certificate["subject"] for part in parts)
    return f"the authority {subject.get('commonName') or ', '.join(subject.values())!r} in {file}"
