"""The logic of `AsyncLimiter` and `BlockingLimiter`: which policies match a request, which requests can be
decided locally, and what happens in an outage. It does no I/O and is not thread-safe.

An allowance is quota that the cluster has charged in advance, and that this process spends without asking. A
shadow policy only reports what it would have rejected.
"""

import logging
import time
from collections.abc import Callable, Mapping
from functools import lru_cache
from threading import Lock
from typing import Any, Final, Literal, get_args

import msgspec

from kvstore.apps.breaker import ASK_GAP_S, CircuitBreaker
from kvstore.apps.document_copy import DocumentCopy
from kvstore.apps.document_file import FilePath
from kvstore.apps.limits.limit_requests import take
from kvstore.apps.limits.overflows import Overflows
from kvstore.apps.verdict import Verdict
from kvstore.base.interruptions import SafeLock
from kvstore.client import arguments
from kvstore.client.changes import Change, Resynced
from kvstore.client.transport import codec
from kvstore.client.transport.plan import ApiCall
from kvstore.errors import InvalidArgument, Unavailable, is_unwritable
from kvstore.reserved import LIMITS
from kvstore.rules.limits import algorithms
from kvstore.rules.limits.allowance import Allowance, life_ms, outstanding_limit
from kvstore.rules.limits.counters import Counters
from kvstore.rules.limits.headers import PolicyVerdict, never_passes
from kvstore.rules.limits.limit import RATE_MAX, Algorithm, Block, Limit
from kvstore.rules.limits.matching import Match, Rule, matches
from kvstore.rules.limits.policy import ALGORITHMS, OwnLimit, parse_policy
from kvstore.rules.limits.subject import caller

KINDS_MAX: Final = 20_000
"""The maximum number of cached kinds of requests, and of subjects with an allowance."""
OUTAGE_BYTES_MAX: Final = 16 << 20
"""The memory limit of one policy's local counters, which are used during an outage."""

_ALLOWED: Final = Verdict(True)
_CLOSED: Final = Verdict(False, ASK_GAP_S, is_outage=True)
_OWN: Final = ""
"""The key of the local counters of limits that are passed with a check. No policy can have this name."""
TIER_WARNINGS: Final = 20
"""How many unknown tiers are logged, once each."""
PREFETCH_MIN: Final = 20
"""The smallest allowance worth fetching: an allowance costs a request of its own, while checks share
theirs."""

type Identities = tuple[str | None, str | None, str | None, str | None, str | None]
"""The user, key, ip, endpoint and tier of a request."""
type Own = tuple[OwnLimit, ...]
WithoutPolicies = Literal["open", "closed"]
_IDENTITIES: Final = ("user", "key", "ip", "endpoint", "tier")


log = logging.getLogger("kvstore.apps.shared_limits")


class Recent[K, V]:
    """A map of at most `count_max` entries, which drops those that were not used recently."""

    def __init__(self, count_max: int) -> None:
        self._half = count_max // 2
        self._now: dict[K, V] = {}
        self._before: dict[K, V] = {}

    def __len__(self) -> int:
        return len(self._now) + len(self._before)

    def get(self, key: K) -> V | None:
        found = self._now.get(key)
        if found is None:
            found = self._before.pop(key, None)
            if found is not None:
                self.put(key, found)
        return found

    def put(self, key: K, value: V) -> None:
        if len(self._now) >= self._half:
            self._before, self._now = self._now, {}
        self._now[key] = value

    def clear(self) -> None:
        self._now, self._before = {}, {}


class Prefetch:
    """This process's allowance for one subject of a policy: admissions that were charged in advance."""

    __slots__ = ("allowance", "at_ms", "caller", "is_asking", "is_served", "match", "next_ms", "unused")

    def __init__(self, match: Match, prefetch: float) -> None:
        self.match = match
        self.allowance = Allowance(life_ms(match.limit, prefetch))
        self.is_asking = False
        self.is_served = True
        """False if the last check of this subject got no verdict. Its shard may have no leader."""
        self.next_ms = 0
        """The earliest time of the next prefetch."""
        self.at_ms = 0
        """When the current allowance was charged, by the cluster's clock."""
        self.caller: Mapping[str, Any] = {}
        """The fields of the request that last asked for an allowance."""
        self.unused: list[tuple[int, int]] = []
        """What is to be refunded: the rest of each earlier allowance, and when that was charged."""

    def spend(self, cost: int, clock_ms: Callable[[], int]) -> bool:
        allowance = self.allowance
        left = allowance.left
        if allowance.spend(cost, clock_ms):
            return True
        if left and not allowance.left:
            self.unused.append((left, self.at_ms))
        return False

    def hold(self, count: int, at_ms: int, ttl_ms: int, asked_ms: int, now_ms: int) -> None:
        """Replace the current allowance by a newly granted one."""
        self.retire()
        self.allowance.add(count, ttl_ms, asked_ms, now_ms)
        self.at_ms = at_ms

    def retire(self) -> None:
        """Stop spending the current allowance, so that its rest can be refunded."""
        left, self.allowance.left = self.allowance.left, 0
        if left:
            self.unused.append((left, self.at_ms))

    def wanted(self, now_ms: int) -> int:
        count = self.allowance.wanted(now_ms) if self.allowance.is_low else 0
        return count if count >= PREFETCH_MIN else 0


class RequestKind:
    """The cached state for all requests with the same caller, endpoint and tier."""

    __slots__ = ("_encoded", "fields", "last", "matches", "prefetches", "request", "shadows")

    def __init__(
        self,
        request: tuple[Identities, Own],
        fields: dict[str, Any],
        matches: list[Match],
        prefetches: list[Prefetch],
    ) -> None:
        self.request, self.fields = request, fields
        self.matches = [each for each in matches if not each.is_shadow]
        self.shadows = [each for each in matches if each.is_shadow]
        self.prefetches = prefetches
        """The allowance for each match. Empty if any matching policy must be checked at the cluster for each
        request."""
        self.last = _ALLOWED
        """With `prefetches`, the cluster's last verdict that allowed such a request."""
        self._encoded = b""

    def encoded(self, cost: int) -> bytes:
        """The check to send to the cluster."""
        if cost != 1:
            return codec.pack({**self.fields, "cost": cost})
        if not self._encoded:
            self._encoded = codec.pack({**self.fields, "cost": 1})
        return self._encoded


def copy_of_policies(file: FilePath | None) -> DocumentCopy[Rule]:
    return DocumentCopy(LIMITS, _parse_rule, keeps_last_readable=False, file=file)


class SharedLimits:
    def __init__(
        self,
        clock_s: Callable[[], float],
        policies: DocumentCopy[Rule],
        without_policies: WithoutPolicies | None,
    ) -> None:
        """`clock_s` must be monotonic, and keep running while the machine is suspended. `policies` may hold
        those of a file or of the parent process, which are used only in an outage."""
        if without_policies not in (None, *get_args(WithoutPolicies)):
            raise InvalidArgument(
                f'without_policies must be "open" or "closed", got {without_policies!r:.80}'
            )
        self.breaker = CircuitBreaker(is_starting=policies.was_read or without_policies is not None)
        self._policies = policies
        self._without_policies = without_policies
        self._has_warned = False
        self._unknown_tiers: set[str] = set()
        self._is_followed = False
        """Whether changes of the policies are arriving."""
        self._clock_s = clock_s
        self._kinds: Recent[tuple[Identities, Own], RequestKind] = Recent(KINDS_MAX)
        self._prefetches: Recent[tuple[str, str], Prefetch] = Recent(KINDS_MAX)
        self.unsettled: set[Prefetch] = set()
        """The prefetches that may need a refund. Each stays until its allowance has expired."""
        self._outage_counters: dict[str, Counters] = {}
        self.is_low = False
        """True if an allowance is nearly used up. The owner should then call `prefetch_calls`."""
        self._outage_ms: int | None = None
        """The time at which the local counters last decided a request because the cluster did not answer.
        None if that has never happened."""

    @property
    def _knows_policies(self) -> bool:
        """False if the copy may be outdated, or has a policy that only a later release can read."""
        return self._is_followed and not self._policies.unreadable

    def clock_ms(self) -> int:
        return int(self._clock_s() * 1000)

    def learn(self, change: Change) -> None:
        """Apply a change of the policies."""
        self._policies.apply(change)
        self._is_followed |= isinstance(change, Resynced)
        if self.breaker.is_starting:
            self.breaker.answered()
        self._kinds.clear()
        self._prefetches.clear()
        for name in self._outage_counters.keys() - self._policies.documents.keys() - {_OWN}:
            del self._outage_counters[name]

    def stop_following(self) -> None:
        """Record that the watch of the policies has failed, so that the cluster decides every request."""
        self._is_followed = False
        self._kinds.clear()

    # Before a check is sent.

    def kind_of(self, identities: Identities, own: Own = ()) -> RequestKind:
        """Return the cached state for such a request. Raises InvalidArgument or TypeError for an invalid
        field."""
        found = self._kinds.get((identities, own))
        if found is None:
            found = self._new(identities, own)
            self._kinds.put((identities, own), found)
        return found

    def _new(self, identities: Identities, own: Own) -> RequestKind:
        fields: dict[str, Any] = {}
        for name, value in zip(_IDENTITIES, identities, strict=True):
            if value is not None and arguments.octets(text := arguments.text(value, name), name):
                fields[name] = text
        sender = caller(*map(fields.get, _IDENTITIES))
        if sender.key is not None:
            fields["key"] = sender.key
        found = matches(self._policies.documents.values(), sender)
        if sender.tier and self._knows_policies:
            self._warn_if_unknown(sender.tier)
        if own:
            fields["limits"] = [_document_of(each) for each in own]
            found += [Match(each.name, each.subject, each.limit, is_own=True) for each in own]
            return RequestKind((identities, own), fields, found, [])
        prefetches = [self._prefetch_for(each) for each in found] if self._knows_policies else []
        held = [each for each in prefetches if each] if all(prefetches) else []
        return RequestKind((identities, own), fields, found, held)

    def _warn_if_unknown(self, tier: str) -> None:
        if tier in self._unknown_tiers or len(self._unknown_tiers) >= TIER_WARNINGS:
            return
        rules = [each for each in self._policies.documents.values() if "tier" in each.identities]
        if rules and not any(f"tier:{tier}" in each.policy.rates for each in rules):
            self._unknown_tiers.add(tier)
            log.warning("no policy has a rate for the tier %.80r, so it gets the general rates", tier)

    def _prefetch_for(self, match: Match) -> Prefetch | None:
        """Returns None if the policy does not allow prefetching. A shadow policy never does, because its
        report must be exact."""
        prefetch = self._policies.documents[match.policy].policy.prefetch
        if match.is_shadow or outstanding_limit(match.limit, prefetch) is None:
            return None
        held = self._prefetches.get((match.policy, match.subject))
        if held is None:
            held = Prefetch(match, prefetch)
            self._prefetches.put((match.policy, match.subject), held)
        return held

    def decide_locally(self, kind: RequestKind, cost: int) -> Verdict | None:
        """Return the verdict if it needs no request: no policy matches, an allowance covers the cost, or the
        requests admitted during a recent outage have used up the limit."""
        if self._outage_ms is not None:
            # Checked before anything is charged. A cost that can never pass is left for the cluster to
            # report.
            possible = [each for each in self._since_outage(kind) if cost <= each.limit.capacity]
            verdict = self._peek_counters(possible, cost)
            if not verdict.allowed:
                return verdict
        if not kind.prefetches:
            is_free = not kind.matches and not kind.shadows and self._knows_policies
            return kind.last if is_free else None
        short = []
        for each in kind.prefetches:
            if not each.spend(cost, self.clock_ms):
                short.append(each)
            elif each.allowance.is_low:
                self.is_low = True
        if not short:
            return kind.last if self._outage_ms is None else self._after_outage(kind, cost, kind.last)
        for each in kind.prefetches:
            if each not in short:
                each.allowance.left += cost
        return None

    def prefetch_calls(self, kind: RequestKind) -> list[tuple[Prefetch, ApiCall[Mapping[str, Any]]]]:
        """Return the calls that fetch or refund allowances now. The caller must call `granted` for each."""
        self.is_low = False
        if not self.breaker.is_healthy:  # wait until a check shows that the cluster is back
            return []
        now_ms = self.clock_ms()
        found = []
        for each in kind.prefetches:
            count = each.wanted(now_ms)
            if (count or each.unused) and each.is_served and not each.is_asking and now_ms >= each.next_ms:
                each.is_asking, each.caller = True, kind.fields
                unused, at_ms = each.unused.pop(0) if each.unused else (0, 0)
                found.append((each, take(each.match.policy, kind.fields, count, unused, at_ms)))
        return found

    def refund_calls(self, *, is_closing: bool) -> list[ApiCall[Mapping[str, Any]]]:
        """Return the calls that refund what is left of the expired allowances, or at a close of all."""
        if is_closing:
            self.stop_following()  # so that no further allowance is taken
        now_ms, calls = self.clock_ms(), []
        for each in list(self.unsettled):
            if each.is_asking or (now_ms < each.allowance.until_ms and not is_closing):
                continue
            self.unsettled.remove(each)
            each.retire()
            unused, each.unused = each.unused, []
            rule = self._policies.documents.get(each.match.policy)
            # A changed policy may have begun to count anew, without the charge that would be refunded.
            if rule is not None and rule.limit.revision == each.match.limit.revision:
                calls += [take(rule.name, each.caller, 0, *rest) for rest in unused]
        return calls

    def granted(self, held: Prefetch, answer: Mapping[str, Any], asked_ms: int) -> None:
        """Store the allowance from a response, which is empty if the call failed. `asked_ms` is when the call
        was sent, by `clock_ms`."""
        count, ttl_ms = int(answer.get("granted", 0)), int(answer.get("ttl_ms", 0))
        held.is_asking = False
        if count:
            held.hold(count, int(answer["at_ms"]), ttl_ms, asked_ms, self.clock_ms())
        if count < PREFETCH_MIN:  # the limit is nearly used up: send each check to the cluster for a while
            held.next_ms = self.clock_ms() + int(ASK_GAP_S * 1000)

    # After a check has been answered, or has failed.

    def settle(self, kind: RequestKind, cost: int, answer: Mapping[str, Any]) -> Verdict:
        """Convert the cluster's response to a verdict."""
        for held in kind.prefetches:
            held.is_served = True
        verdicts = tuple(self._policy_verdicts(cost, answer))
        is_allowed = bool(answer["allowed"])
        verdict = Verdict(
            is_allowed,
            answer.get("retry_after_ms", 0) / 1000,
            answer.get("delay_ms", 0) / 1000,
            False,
            verdicts,
            tuple(each["policy"] for each in answer["shadow"] if not each["allowed"])
            if "shadow" in answer
            else (),
        )
        if not is_allowed:
            return verdict
        if verdicts:  # Only a charge ends an outage: a closed store still gives the other verdicts.
            self._has_warned = False
        if kind.prefetches:
            kind.last = Verdict(True, judged=verdicts)
        return verdict if self._outage_ms is None else self._after_outage(kind, cost, verdict)

    def settle_failure(self, kind: RequestKind, cost: int, error: Exception) -> Verdict:
        """Decide as in an outage. Raises `error` instead if it is the cluster's final answer."""
        if self.breaker.is_refusal(error):
            raise error
        for held in kind.prefetches:
            held.is_served = False
        return self.decide_in_outage(kind, cost, error)

    def _policy_verdicts(self, cost: int, answer: Mapping[str, Any]) -> list[PolicyVerdict]:
        found = []
        for each in answer.get("limits", ()):
            name, rate, remaining = each["policy"], each["limit"], each["remaining"]
            rule = self._policies.documents.get(name)
            period_ms = each.get("period_ms") or (rule and rule.limit.period_ms)
            if not period_ms or rate is None:
                continue
            is_refused = not answer["allowed"] and (name == answer.get("policy") or remaining < cost)
            after_ms = answer.get("retry_after_ms", 0) if is_refused else 0
            verdict = algorithms.Verdict(not is_refused, remaining, after_ms, each["reset_ms"], 0)
            found.append(PolicyVerdict(name, _shown(rate, period_ms), verdict))
        return found

    def _after_outage(self, kind: RequestKind, cost: int, admitted: Verdict) -> Verdict:
        """The cluster does not know of requests admitted during an outage, so the local counters are also
        charged for one period afterwards. Returns their rejection, or else `admitted`."""
        verdict = self._charge_counters(self._since_outage(kind), cost)
        return admitted if verdict.allowed else verdict

    def _since_outage(self, kind: RequestKind) -> list[Match]:
        """Return the matching limits whose period has not passed since the last outage."""
        assert self._outage_ms is not None
        age_ms = self.clock_ms() - self._outage_ms
        return [each for each in kind.matches if age_ms < each.limit.period_ms]

    def decide_in_outage(self, kind: RequestKind, cost: int, error: Exception | None = None) -> Verdict:
        """Return the verdict that the policies' `on_outage` settings give. Raises Unavailable if the policies
        have never been read, and the caller has not said what to do without them."""
        if not self._policies.was_read and self._without_policies is None:
            raise Unavailable("no node has answered yet, and the policies are not known")
        self._warn_of_outage(error)
        if not self._policies.was_read and self._without_policies == "closed":
            return _CLOSED
        for name, _, limit, *_ in kind.matches:
            if not limit.rate:  # a block needs no counter, so it holds whatever `on_outage` says
                return Verdict(
                    False, limit.period_ms / 1000, judged=(PolicyVerdict(name, limit, never_passes(limit)),)
                )
        if any(self._on_outage(each) == "closed" for each in kind.matches):
            return _CLOSED
        self._outage_ms = self.clock_ms()
        verdict = self._charge_counters(kind.matches, cost)
        if not (kind.shadows and verdict.allowed):
            return verdict
        names = tuple(each.policy for each in kind.shadows if self._would_refuse(each, cost))
        return msgspec.structs.replace(verdict, would_refuse=names)

    def _warn_of_outage(self, error: Exception | None) -> None:
        """Warn once, until the cluster has charged a request again."""
        if self._has_warned:
            return
        self._has_warned = True
        if self._policies.was_read:
            result = "each policy follows its on_outage"
        else:
            result = f"all requests are {'admitted' if self._without_policies == 'open' else 'rejected'}"
        until = f"takes writes: {error}" if is_unwritable(error) else "answers"
        log.warning("rate limits cannot be checked, so %s until the store %s", result, until)

    def _would_refuse(self, shadow: Match, cost: int) -> bool:
        """Charge a shadow policy in an outage, and return whether it would have rejected the request."""
        if not shadow.limit.rate or self._on_outage(shadow) == "closed":
            return True
        return not self._charge_counters([shadow], cost).allowed

    def _charge_counters(self, found: list[Match], cost: int) -> Verdict:
        """Charge all local counters, or none if one of them rejects the request."""
        verdict = self._peek_counters(found, cost)
        return self._evaluate_counters(Counters.charge, found, cost) if verdict.allowed else verdict

    def _peek_counters(self, found: list[Match], cost: int) -> Verdict:
        return self._evaluate_counters(Counters.look, found, cost)

    def _evaluate_counters(
        self,
        evaluate: Callable[[Counters, str, Limit, int], algorithms.Verdict],
        found: list[Match],
        cost: int,
    ) -> Verdict:
        verdicts = []
        for each in found:
            if self._on_outage(each) != "local" or not each.limit.rate:
                continue
            name, subject = (_OWN, each.policy + "\0" + each.subject) if each.is_own else each[:2]
            counters = self._outage_counters.get(name)
            if counters is None:
                overflows = Overflows(f"this process has no room to count new callers of {each.policy}")
                counters = self._outage_counters[name] = Counters(
                    OUTAGE_BYTES_MAX, self._clock_ns, SafeLock(Lock()), time.sleep, on_overflow=overflows.note
                )
            counters.is_strict = each.is_strict
            verdicts.append(
                PolicyVerdict(each.policy, each.limit, evaluate(counters, subject, each.limit, cost))
            )
        after_ms = max((each.verdict.retry_after_ms for each in verdicts), default=0)
        delay_ms = max((each.verdict.delay_ms for each in verdicts), default=0)
        is_allowed = all(each.verdict.allowed for each in verdicts)
        return Verdict(is_allowed, after_ms / 1000, delay_ms / 1000, False, tuple(verdicts))

    def _on_outage(self, match: Match) -> str:
        if match.is_own:
            return "local"
        rule = self._policies.documents.get(match.policy)
        return "open" if rule is None else rule.policy.on_outage  # None: the policy was deleted

    def _clock_ns(self) -> int:
        return int(self._clock_s() * 1e9)


def _parse_rule(name: str, value: bytes, revision: int) -> Rule | None:
    try:
        return Rule(name, parse_policy(msgspec.json.decode(value)), revision)
    except InvalidArgument, msgspec.DecodeError:
        return None


def _document_of(own: OwnLimit) -> dict[str, Any]:
    limit = own.limit
    [algorithm] = [name for name, each in ALGORITHMS.items() if each is limit.algorithm]
    numbers = {"rate": limit.rate, "period": f"{limit.period_ms}ms", "algorithm": algorithm}
    if limit.burst:
        numbers["burst"] = limit.burst
    return {"name": own.name, "subject": own.subject, "revision": limit.revision, **numbers}


@lru_cache(4096)
def _shown(rate: int, period_ms: int) -> Limit:
    """Return a limit that only carries the numbers for the response headers."""
    return (Limit if rate else Block)(Algorithm.FIXED_WINDOW, rate, period_ms)


def check_cost(cost: Any) -> int:
    if isinstance(cost, int) and not isinstance(cost, bool) and 1 <= cost <= RATE_MAX:
        return cost
    raise InvalidArgument(f"cost must be a whole number from 1 on, got {cost!r:.80}", field="cost")
