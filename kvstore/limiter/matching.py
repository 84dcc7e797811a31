"""Which policies count a caller, under which name and by which numbers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from kvstore.errors import InvalidArgument
from kvstore.limiter.limit import Limit
from kvstore.limiter.policy import Policy, parse_network
from kvstore.limiter.subject import Caller, named, parse_address, subject_of
from kvstore.patterns import Pattern


class Match(NamedTuple):
    policy: str
    subject: str
    """Names the counter, together with the policy: `user:ann`, or parts joined by NUL."""
    limit: Limit
    is_own: bool = False
    """The check brought it itself: there is no such policy."""

    @property
    def home(self) -> str:
        """The first identity, whose shard has the counter: all that is counted by one user first lies
        together."""
        return self.subject.partition("\0")[0]


class Rule:
    """A policy made ready to be asked often. `revision` is that of its document."""

    def __init__(self, name: str, policy: Policy, revision: int) -> None:
        self.name = name
        self.policy = policy
        self.limit = policy.limit(revision)
        self._patterns = [Pattern(each) for each in policy.endpoints]
        self._limits = {
            who: None if rate is None else policy.limit(revision, rate) for who, rate in policy.rates.items()
        }
        networks = [
            (parse_network(who[3:]), limit) for who, limit in self._limits.items() if who[:3] == "ip:"
        ]
        self._networks = sorted(networks, key=lambda each: -each[0].prefixlen)

    def match(self, caller: Caller) -> Match | None:
        """None if this policy does not count the caller: another endpoint, an identity that is not known, or
        a rate of none."""
        pattern = None
        if self._patterns:
            pattern = self._covering(caller.endpoint) or self._covering(caller.full_endpoint)
            if pattern is None:
                return None
        limit = self._limit_for(caller) if self._limits else self.limit
        if limit is None:
            return None
        names = []
        for identity in self.policy.by:
            if identity == "endpoint" and pattern is not None:
                name: str | None = named(identity, pattern.text)
            else:
                name = subject_of(identity, caller)
            if name is None:
                return None
            names.append(name)
        return Match(self.name, "\0".join(names), limit)

    def _covering(self, endpoint: str | None) -> Pattern | None:
        if endpoint is not None:
            for pattern in self._patterns:
                if pattern.covers(endpoint):
                    return pattern
        return None

    def match_subject(self, subject: str) -> Match | None:
        """The counter of a subject that was given by name (`parse_subject`), None if it has a rate of none.

        Raises: InvalidArgument, if the policy counts by something else."""
        parts = [part.partition(":") for part in subject.split("\0")]
        if tuple(kind for kind, _, _ in parts) != self.policy.by:
            expected = ", ".join("all" if each == "all" else f"{each}:…" for each in self.policy.by)
            raise InvalidArgument(
                f"subject must be {expected}: that is what {self.name} counts by", field="subject"
            )
        known = {kind: name for kind, _, name in parts}
        address = parse_address(known["ip"].partition("/")[0]) if "ip" in known else None
        limit = self._limit_for(Caller(known.get("user"), known.get("key"), address))
        return None if limit is None else Match(self.name, subject, limit)

    def _limit_for(self, caller: Caller) -> Limit | None:
        """The most specific first: who, network, tier."""
        for who in (f"user:{caller.user}", f"key:{caller.key}"):
            if who in self._limits:
                return self._limits[who]
        if caller.address is not None:
            for network, limit in self._networks:
                if caller.address in network:
                    return limit
        return self._limits.get(f"tier:{caller.tier}", self.limit)


def matches(rules: Iterable[Rule], caller: Caller) -> list[Match]:
    """All that are to be charged for one request, or none of them (`algorithms.judge_all`)."""
    return [found for rule in rules if (found := rule.match(caller)) is not None]
