"""The active policies, and the counters that a check has to charge under them."""

import logging
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, Final

import msgspec

from kvstore.errors import CostTooHigh, InvalidArgument, NotFound
from kvstore.extensions.limits.requests import CallerFields, OneCheck
from kvstore.rules.limits.limit import RATE_MAX, Algorithm, Limit
from kvstore.rules.limits.matching import Match, Rule, matches
from kvstore.rules.limits.policy import LOG_COST_MAX, STORAGE_NAME, parse_own_limit, parse_policy
from kvstore.rules.limits.subject import Caller, caller
from kvstore.rules.patterns import problems_of
from kvstore.service.documents.copy import DocumentCopy
from kvstore.store.counters.ops import COUNTERS_MAX, SUBJECT_BYTES_MAX, Counted

log = logging.getLogger(__name__)

OWN_LIMITS_MAX: Final = 16
KNOWN_COUNT_MAX: Final = 20_000
"""How many counters the cache of matched checks holds. A check without any counts as one."""
KNOWN_BYTES_MAX: Final = 512
"""A check whose encoding is longer is not cached."""
OWN_GROUP: Final = b""
"""The group for the counters of limits that callers pass in their checks. The counters of a group share one
memory bound. Each stored policy has a group of its own."""

_encode: Final = msgspec.msgpack.Encoder().encode


class Counter(msgspec.Struct, frozen=True, gc=False):
    name: str
    """The name of the policy, or of the limit that is given in the check."""
    group: bytes
    subject: bytes
    home: bytes
    """The key that selects the counter's shard."""
    limit: Limit
    is_strict: bool = False

    @property
    def packed(self) -> Counted:
        return self.group, self.subject, self.limit.packed


class MatchedCheck(msgspec.Struct, frozen=True, gc=False):
    counters: list[Counter]
    cost: int
    shadows: Sequence[Counter] = ()
    """The counters of shadow policies, which report but never refuse. Each is charged separately, after the
    request has been admitted."""
    is_refused: bool = False
    """True if a counter could never admit this cost, so that the check is refused without asking a shard."""
    strict: tuple[bytes, ...] = ()
    """The groups of the counters whose policies have `on_full: closed`."""


class Policies:
    """Finds the counters for checks. `match` is safe to call from another thread."""

    def __init__(self, copy: DocumentCopy[Rule]) -> None:
        self.pattern_count = 0
        """The number of endpoint patterns in all policies. A policy without patterns counts as one."""
        self._rules: dict[str, Rule] = {}
        """The rules by policy name. Each change replaces the dict, because a thread may be reading it."""
        self._known: dict[bytes, MatchedCheck] = {}
        """What `match` returned under the current rules, by the encoded check."""
        self._known_count = 0
        self._copy = copy
        copy.on_change.append(self._on_change)

    def _on_change(self, name: str) -> None:
        # Sort, so that all nodes use the same order. A saved result lists its verdicts by position, and a
        # retry may read it through another node.
        self._rules = dict(sorted(self._copy.active.items()))
        self.pattern_count = sum(len(rule.policy.endpoints) or 1 for rule in self._rules.values())
        self._known, self._known_count = {}, 0

    def rule(self, policy: str) -> Rule:
        if policy not in self._rules:
            raise NotFound(f"there is no policy {policy!r:.80}", policy=policy[:80])
        return self._rules[policy]

    def match_cached(self, check: OneCheck) -> MatchedCheck:
        """Like `match`, but fast for a check that came before. Call it only on the event loop."""
        try:
            encoded = _encode(check)
        except OverflowError, RecursionError:  # JSON allows what MessagePack does not
            return self.match(check)
        matched = self._known.get(encoded)
        if matched is None:
            matched = self.match(check)
            if len(encoded) <= KNOWN_BYTES_MAX:
                if self._known_count >= KNOWN_COUNT_MAX:
                    self._known, self._known_count = {}, 0
                self._known[encoded] = matched
                self._known_count += len(matched.counters) + len(matched.shadows) or 1
        return matched

    def match(self, check: OneCheck) -> MatchedCheck:
        """Validate a check and find all its counters. Raises: InvalidArgument, CostTooHigh."""
        if len(check.limits) > OWN_LIMITS_MAX:
            raise InvalidArgument(f"limits: at most {OWN_LIMITS_MAX} of them, got {len(check.limits)}")
        own = [parse_own_limit(each, f"limits[{number}].") for number, each in enumerate(check.limits)]
        sender, cost = caller_of(check), check.cost
        is_storage = bool(own) and all(each.name == STORAGE_NAME for each in own) and sender == Caller()
        counters: list[Counter] = []
        shadows: list[Counter] = []
        strict: tuple[bytes, ...] = ()
        for found in () if is_storage else matches(self._rules.values(), sender):
            (shadows if found.is_shadow else counters).append(self.counter_of(found))
            if found.is_strict and not found.is_shadow:
                strict += (counters[-1].group,)
        for each in own:
            counters.append(Counter(each.name, *self.locate_own(each.name, each.subject), each.limit))
        if len(counters) > COUNTERS_MAX:
            raise InvalidArgument(
                f"{len(counters)} policies and limits count this check, at most {COUNTERS_MAX} may"
            )
        if own and len({(each.group, each.subject) for each in counters}) < len(counters):
            raise InvalidArgument("limits: two of them have the same name and subject", field="limits")
        if not 1 <= cost <= RATE_MAX:
            raise InvalidArgument(f"cost must be a whole number from 1 on, got {cost}", field="cost")
        if blocks := [each for each in counters if not each.limit.rate]:
            return MatchedCheck(blocks, cost, is_refused=True)
        if cost > 1:
            for counter in counters:
                _check_cost(counter, cost)
        return MatchedCheck(counters, cost, shadows, False, strict)

    def counter_of(self, match: Match) -> Counter:
        return Counter(match.policy, *self.locate(match.policy, match.subject), match.limit, match.is_strict)

    def locate(self, policy: str, subject: str) -> tuple[bytes, bytes, bytes]:
        """Return the group, subject and home of a policy's counter. If the subject has several parts (like a
        user and an address), the first part is the home."""
        return policy.encode(), _bytes(subject), _bytes(subject.partition("\0")[0])

    def locate_own(self, name: str, subject: str) -> tuple[bytes, bytes, bytes]:
        """Like `locate`, for a limit that is given in the check."""
        packed = _bytes(subject)
        if len(name) + len(packed) >= SUBJECT_BYTES_MAX:
            # Hash a long subject. Otherwise the shard would refuse the whole command, which may also hold
            # other callers' checks.
            packed = b"sha256:" + sha256(packed).hexdigest().encode()
        return OWN_GROUP, b"%b\0%b" % (name.encode(), packed), packed


def load_rule(name: str, document: Any, revision: int) -> Rule:
    policy = parse_policy(document)
    for problem in problems_of(policy.endpoints):
        log.warning("the policy %s: %s", name, problem)
    return Rule(name, policy, revision)


def caller_of(given: CallerFields) -> Caller:
    user = None if given.user is None else str(given.user)
    return caller(user, given.key, given.ip, given.endpoint, given.tier)


def alone(counter: Counter, cost: int) -> MatchedCheck:
    """A check of only this counter."""
    strict = (counter.group,) if counter.is_strict else ()
    return MatchedCheck([counter], cost, is_refused=cost > _cost_max(counter.limit), strict=strict)


def _cost_max(limit: Limit) -> int:
    return min(limit.capacity, LOG_COST_MAX) if limit.algorithm is Algorithm.SLIDING_LOG else limit.capacity


def _check_cost(counter: Counter, cost: int) -> None:
    if cost > (most := _cost_max(counter.limit)):
        detail = f"a cost of {cost} could never pass {counter.name}, which admits at most {most} at once"
        raise CostTooHigh(detail, field="cost", policy=counter.name, max=most)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")
