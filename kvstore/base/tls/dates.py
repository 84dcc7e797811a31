"""The validity periods of certificates, and the warnings about them for operators."""

import ssl
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

WARNING_S: Final = 14 * 86_400.0
"""Warn this long before a certificate expires."""

type Described = Mapping[str, Any]
"""A certificate in the form that `getpeercert` returns."""


class Period(NamedTuple):
    """The validity of one certificate, in Unix time. `name` identifies the certificate in messages."""

    name: str
    begins_at: float
    ends_at: float
    is_needed: bool = True
    """False for a CA that seems unused, such as an old one left in the CA file after a rotation. Such a CA
    gets a warning shortly before it expires, but none afterwards."""

    def warning(self, now: float) -> str:
        if self.is_needed and now < self.begins_at:
            return f"{self.name} is not valid yet"
        left_s = self.ends_at - now
        if left_s <= 0:
            return f"{self.name} has expired"
        return f"{self.name} expires in {left_s / 86_400:.0f} days" if left_s < WARNING_S else ""


class Dates(NamedTuple):
    """The validity periods of all certificates that one side of a connection depends on."""

    periods: tuple[Period, ...]

    def warning(self, now: float) -> str:
        """Return the warnings of all certificates in one line, or an empty string."""
        return "; ".join(filter(None, (each.warning(now) for each in self._in_force(now))))

    def are_valid(self, now: float) -> bool:
        return all(each.begins_at <= now < each.ends_at for each in self.periods if each.is_needed)

    def seconds_left(self, now: float) -> float:
        """Return the seconds until the earliest expiry among the certificates; negative if that has
        passed."""
        return min((each.ends_at - now for each in self._in_force(now)), default=float("inf"))

    def _in_force(self, now: float) -> list[Period]:
        return [each for each in self.periods if each.is_needed or now < each.ends_at]


def chain_periods(file: str, chain: Sequence[Described]) -> list[Period]:
    """Return the periods of a certificate and of the intermediate CAs that follow it in `file`."""
    return [_period(_authority(each, file) if number else file, each) for number, each in enumerate(chain)]


def authority_periods(
    file: str, authorities: Sequence[Described], chain: Sequence[Described]
) -> list[Period]:
    """Return the periods of the CAs in `file`. The direct and indirect issuers of `chain` are marked
    `is_needed`. If the file has none of those issuers, the CA that expires last is marked instead."""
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
