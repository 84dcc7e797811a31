"""Finds the policies that apply to a caller, and the subject and limit for each of them."""

from collections.abc import Collection, Iterable
from functools import cache
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvstore.errors import InvalidArgument
from kvstore.rules.limits.limit import Limit
from kvstore.rules.limits.policy import Policy, parse_network
from kvstore.rules.limits.subject import Caller, named, parse_address, subject_of
from kvstore.rules.patterns import Pattern, caseless, is_request

INDEXED_ABOVE: Final = 16
"""Up to this many patterns, trying each one is faster than using an index."""


class Match(NamedTuple):
    policy: str
    subject: str
    """Whom the counter is for: an identity like `user:ann`, or several joined by NUL."""
    limit: Limit
    is_own: bool = False
    """True for a limit that was given in the check itself and belongs to no stored policy."""
    is_shadow: bool = False
    is_strict: bool = False
    """The policy has `on_full: closed`."""


class Rule:
    """A policy compiled for fast matching. `revision` is the revision of the policy's document."""

    def __init__(self, name: str, policy: Policy, revision: int) -> None:
        self.name = name
        self.policy = policy
        self._is_strict = policy.on_full == "closed"
        self.limit = policy.limit(revision)
        self._patterns = [Pattern(each, is_caseless=True) for each in policy.endpoints]
        self._methods = sorted({each.method for each in self._patterns if each.method})
        self._index = _PatternIndex(self._patterns) if len(self._patterns) > INDEXED_ABOVE else None
        limit_of = cache(policy.limit)  # Many overrides have the same rate, and can share one object.
        self._limits = {
            selector: None if rate is None else limit_of(revision, rate, policy.periods_ms.get(selector))
            for selector, rate in policy.rates.items()
        }
        self._networks = _by_prefix(self._limits)
        self.rate_identities = frozenset(each.partition(":")[0] for each in policy.rates)
        """What the policy chooses a rate by, like "user" and "tier"."""
        self.identities = self.rate_identities.union(policy.by)
        """Those, and what it counts by."""

    def covers_endpoint(self, caller: Caller) -> bool:
        return not self._patterns or any(map(self._covering, (caller.endpoint, caller.full_endpoint)))

    def match(self, caller: Caller) -> Match | None:
        """Return the caller's subject and limit. Return None if no pattern covers the endpoint, if the caller
        lacks something that the policy counts by (like a user), or if the caller's rate is `none`.

        Raises: InvalidArgument, if the answer depends on a method that the endpoint lacks."""
        pattern = None
        if self._patterns:
            pattern = self._covering(caller.endpoint) or self._covering(caller.full_endpoint)
            if pattern is None:
                if caller.endpoint and caller.endpoint[0] == "/" and not self.policy.is_shadow:
                    self._check_method_is_needless(caller)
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
        return Match(self.name, "\0".join(names), limit, False, self.policy.is_shadow, self._is_strict)

    def _check_method_is_needless(self, caller: Caller) -> None:
        """The caller's endpoint is a bare path. With the right method, the policy must not count it."""
        for path in filter(None, (caller.endpoint, caller.full_endpoint)):
            for method in self._methods:
                endpoint = f"{method} {path}"
                if (pattern := self._covering(endpoint)) and self.match(replace(caller, endpoint=endpoint)):
                    raise InvalidArgument(
                        f"endpoint must begin with its method, because the policy {self.name} covers "
                        f"{pattern.text!r:.80}; got {path!r:.80}",
                        field="endpoint",
                    )

    def _covering(self, endpoint: str | None) -> Pattern | None:
        if endpoint is not None:
            for pattern in self._patterns if self._index is None else self._index.candidates(endpoint):
                if pattern.covers(endpoint):
                    return pattern
        return None

    def match_subject(self, subject: str) -> Match | None:
        """Matches a subject from `parse_subject`. None if the subject's rate is `none`.

        Raises: InvalidArgument, if the policy counts by other identities."""
        parts = [part.partition(":") for part in subject.split("\0")]
        if tuple(kind for kind, _, _ in parts) != self.policy.by:
            expected = ", ".join("all" if each == "all" else f"{each}:…" for each in self.policy.by)
            raise InvalidArgument(
                f"subject must be {expected}: that is what {self.name} counts by", field="subject"
            )
        if not self._patterns:  # The policy counts by the endpoints of requests, which are caseless.
            subject = "\0".join(
                caseless(each) if each.startswith("endpoint:") else each for each in subject.split("\0")
            )
        known = {kind: name for kind, _, name in parts}
        address = parse_address(known["ip"].partition("/")[0]) if "ip" in known else None
        limit = self._limit_for(Caller(known.get("user"), known.get("key"), address))
        return None if limit is None else Match(self.name, subject, limit)

    def _limit_for(self, caller: Caller) -> Limit | None:
        """Picks the most specific rate: by user, then API key, network and tier. None means unlimited."""
        limits = self._limits
        if caller.user is not None and (selector := f"user:{caller.user}") in limits:
            return limits[selector]
        if caller.key is not None and (selector := f"key:{caller.key}") in limits:
            return limits[selector]
        if caller.address is not None:
            address = int(caller.address)
            for host_bits, networks in self._networks[caller.address.version]:
                if (prefix := address >> host_bits) in networks:
                    return networks[prefix]
        return self.limit if caller.tier is None else limits.get(f"tier:{caller.tier}", self.limit)


class _PatternIndex:
    """Indexes patterns by the path segments before their first wildcard."""

    def __init__(self, patterns: list[Pattern]) -> None:
        self._patterns = patterns
        self._places: dict[str, list[int]] = {}
        for place, pattern in enumerate(patterns):
            self._places.setdefault(pattern.prefix.rstrip("/"), []).append(place)
        self._chars_max = max(map(len, self._places))

    def candidates(self, endpoint: str) -> Iterable[Pattern]:
        """The patterns that may cover the endpoint, in their original order."""
        path = endpoint[endpoint.find("/") :][: self._chars_max + 1] + "/"
        places, end = list(self._places.get("", ())), 0
        while (end := path.find("/", end + 1)) > 0:
            places += self._places.get(path[:end], ())
        return map(self._patterns.__getitem__, sorted(places))


def _by_prefix(limits: dict[str, Limit | None]) -> dict[int, list[tuple[int, dict[int, Limit | None]]]]:
    """Indexes the limits of networks by IP version, number of host bits (ascending) and prefix. Finding an
    address takes one lookup per network size, however many networks there are."""
    found: dict[int, dict[int, dict[int, Limit | None]]] = {4: {}, 6: {}}
    for selector, limit in limits.items():
        if selector.startswith("ip:"):
            network = parse_network(selector[3:])
            host_bits = network.max_prefixlen - network.prefixlen
            prefix = int(network.network_address) >> host_bits
            found[network.version].setdefault(host_bits, {})[prefix] = limit
    return {version: sorted(sizes.items()) for version, sizes in found.items()}


def matches(rules: Collection[Rule], caller: Caller) -> list[Match]:
    """The counters of one request. Charge them together, with `algorithms.evaluate_all`.

    Raises: InvalidArgument, if the request may escape a policy only by the form of its endpoint."""
    found = [match for rule in rules if (match := rule.match(caller)) is not None]
    if caller.endpoint and not is_request(caller.endpoint) and all(each.is_shadow for each in found):
        for rule in rules:
            if rule.policy.endpoints and not rule.policy.is_shadow:
                raise InvalidArgument(
                    f'endpoint must be a method and a path, like "POST /exports", because the policy '
                    f"{rule.name} has patterns; got {caller.endpoint!r:.80}",
                    field="endpoint",
                )
    return found
