"""Checks rate limits: no counter admits too much, forgets a charge or charges twice.

| kind | argument | result |
|---|---|---|
| check | `{"cost", "subjects": {policy: subject}}` | `{"allowed", "counters": {policy: counter}}` |
| peek | the same | the same, nothing is charged |

A counter is `{"at_ms", "after_ms", "rate", "spent", "revision"}`, with times in the shard clock. `spent` is
the cost admitted after `after_ms`, including this check, and is capped at the rate. A refused check of
several counters may be charged to some of them until it is refunded. A check that arrived before a policy
existed left no record there, so a late duplicate may be charged, once. The argument has `"has_copies": true`
if the check was sent more than once. It has `"undone": N` if N attempts without an identity failed, each of
which may have been charged to some of its several counters until it was refunded.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from chaos.history import Operation

DEMAND = 3
"""`check_share` applies if the demand is at least this many times the limit."""
ADMITTED_SHARE = 0.95
"""Share of the limit that must be admitted under such demand, even under faults."""


class Observed(NamedTuple):
    """The result of one check at one counter."""

    at_ms: int
    cost: int
    is_admitted: bool
    is_charge: bool
    spent: int
    rate: int
    after_ms: int
    revision: int
    returned: float
    ends_ms: int | None = None
    """The end of a fixed window. A peek that finds no window has `at_ms` here."""


class MaybeCharged(NamedTuple):
    """A check that may or may not have been charged."""

    invoked: float
    cost: int


def result_of(content: dict[str, Any], windows: Collection[str] = ()) -> dict[str, Any]:
    """Convert the answer to a check or peek into its result. `windows` names the fixed-window policies."""
    counters = {}
    for each in content["limits"]:
        at_ms = each.get("at_ms", content["at_ms"])
        after_ms = at_ms - each["period_ms"]
        window = {}
        if each["policy"] in windows:
            after_ms += each["reset_ms"] - 1
            window = {"ends_ms": at_ms + each["reset_ms"]}
        counters[each["policy"]] = {
            "at_ms": at_ms,
            "after_ms": after_ms,
            "rate": each["limit"],
            "spent": each["limit"] - each["remaining"],
            "revision": each["revision"],
            **window,
        }
    return {"allowed": content["allowed"], "counters": counters}


def check_limits(history: Iterable[Operation]) -> list[str]:
    """Describe each violation of sliding logs and fixed windows, counter by counter."""
    seen: dict[tuple[str, str], list[Observed]] = {}
    loose: dict[tuple[str, str], list[MaybeCharged]] = {}
    for operation in history:
        if operation.kind not in ("check", "peek"):
            continue
        cost, subjects = operation.argument["cost"], operation.argument["subjects"]
        if (undone := operation.argument.get("undone", 0)) and len(subjects) > 1:
            for each in subjects.items():
                loose.setdefault(each, []).append(MaybeCharged(operation.invoked, undone * cost))
        if operation.outcome == "refused":
            continue
        result = operation.result if operation.outcome == "ok" else None
        is_charge = operation.kind == "check"
        is_loose = result is None or (not result["allowed"] and len(subjects) > 1)
        for policy, subject in subjects.items():
            counter = None if result is None else result["counters"].get(policy)
            if is_charge and (is_loose or (counter is None and operation.argument.get("has_copies"))):
                loose.setdefault((policy, subject), []).append(MaybeCharged(operation.invoked, cost))
            if result is not None and counter is not None:
                assert operation.returned is not None, "an answer has a time"
                one = Observed(cost=cost, is_admitted=result["allowed"] and is_charge, is_charge=is_charge,
                           returned=operation.returned, **counter)  # fmt: skip
                seen.setdefault((policy, subject), []).append(one)
    return [
        f"limit {policy} of {subject}: {fault}"
        for (policy, subject), own in sorted(seen.items())
        for fault in _faults(own, loose.get((policy, subject), []))
    ]


def _faults(seen: list[Observed], loose: list[MaybeCharged]) -> list[str]:
    seen.sort(key=lambda each: each.at_ms)
    admitted = [each for each in seen if each.is_admitted]
    times = [each.at_ms for each in admitted]
    sums = [0, *accumulate(each.cost for each in admitted)]
    loose.sort()
    loose_times = [each.invoked for each in loose]
    loose_sums = [0, *accumulate(each.cost for each in loose)]
    faults = []
    revision, revision_ms = 0, 0
    for each in seen:
        start = bisect_right(times, each.after_ms)
        if each.ends_ms == each.at_ms:
            # The charges of a window that has ended are rightly gone.
            while start < len(admitted) and (admitted[start].ends_ms or 0) <= each.at_ms:
                start += 1
        before = sums[bisect_left(times, each.at_ms)] - sums[start]
        with_all = sums[bisect_right(times, each.at_ms)] - sums[start]
        own = each.cost if each.is_admitted else 0
        maybe = loose_sums[bisect_left(loose_times, each.returned)]
        where = f"at {each.at_ms} ms"
        if each.is_admitted and before + own > each.rate:
            faults.append(f"{before + own} admitted in a period {where}, the limit is {each.rate}")
        # A refusal may come from a leader that has not yet applied all entries that it has proposed.
        is_last_word = each.is_admitted or not each.is_charge
        if is_last_word and each.spent < min(before + own, each.rate):
            faults.append(f"{each.spent} count {where}, though {before + own} were admitted")
        if each.spent > with_all + maybe:
            faults.append(f"{each.spent} count {where}, though only {with_all} were admitted")
        if is_last_word and each.revision < revision and each.at_ms > revision_ms:
            faults.append(f"judged by revision {each.revision} {where}, after {revision}")
        # Only an admitted check stores the policy revision in the counter; a refusal changes nothing.
        if each.is_admitted and each.revision > revision:
            revision, revision_ms = each.revision, each.at_ms
    return faults


def check_share(history: Sequence[Operation], policy: str, period_ms: int) -> list[str]:
    """Check that an overloaded token bucket admits nearly its full rate. While no check reaches the bucket,
    it fills for at most one period, so longer gaps count as one period."""
    checks = [
        operation
        for operation in history
        if operation.kind == "check" and operation.outcome == "ok" and policy in operation.result["counters"]
    ]
    if not checks:
        return []
    counters = [operation.result["counters"][policy] for operation in checks]
    times = sorted(each["at_ms"] for each in counters)
    filling_ms = sum(min(later - earlier, period_ms) for earlier, later in pairwise(times))
    may_pass = counters[0]["rate"] * filling_ms / period_ms
    asked = sum(operation.argument["cost"] for operation in checks)
    passed = sum(operation.argument["cost"] for operation in checks if operation.result["allowed"])
    if asked < DEMAND * may_pass or passed >= ADMITTED_SHARE * may_pass:
        return []
    return [f"limit {policy}: of {may_pass:.0f} that may pass {passed} were admitted, {asked} asked"]
