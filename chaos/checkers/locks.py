"""Checks locks: fences grow, holders never overlap, no lock is lost early, and a lost lock is reported.

A semaphore is a lock whose acquires have the argument `permits`. At most that many holders may overlap.

| kind | argument | result |
|---|---|---|
| acquire | `{"ttl_s"}`, `"is_final"`: no other client competes | `{"token", "fence"}`; None: lost again |
| keepalive | `{"token"}` | `{"is_held"}` |
| release | `{"token"}` | `{"is_released"}` |
| free | `{"fence"}` | a conflict if no holder has that fence |
| holder | | `{"fence"}`, of a semaphore also all `"fences"`; None: the lock is free |

The holder is known only part of the time. A client certainly holds the lock from the return of its acquire
until it sends a release, somebody asks to free its fence, or the TTL has passed since it *sent* its last
successful request. The store may let it hold the lock longer, never shorter.
"""

import bisect
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from chaos.history import Operation

KINDS = frozenset({"acquire", "keepalive", "release", "free", "holder"})

DRIFT = 0.05
"""Fraction by which the store's clocks may run faster than the clients'."""


@dataclass
class Hold:
    """One acquisition of a lock, as its client sees it."""

    fence: int
    asked: float
    acquired: float
    until: float
    """The lock is certainly held before this time."""
    free_asked: float = math.inf
    freed: float = math.inf
    """The lock is certainly lost after this time, because freeing it has succeeded."""


def check_locks(history: Iterable[Operation]) -> list[str]:
    """Describe each violation in the history, lock by lock."""
    by_name: dict[str, list[Operation]] = {}
    for operation in history:
        if operation.kind in KINDS:
            by_name.setdefault(operation.key, []).append(operation)
    return [f"lock {name}: {fault}" for name, own in sorted(by_name.items()) for fault in _faults(own)]


def _faults(operations: Sequence[Operation]) -> list[str]:
    holds: dict[str, Hold] = {}
    faults: list[str] = []
    for operation in operations:
        if operation.kind != "acquire":
            continue
        if operation.argument.get("is_final") and operation.outcome == "conflict":
            faults.append(f"nobody holds it any more, and it can not be had at {operation.invoked:.3f}")
        if operation.outcome == "ok" and operation.result is not None:
            until = operation.invoked + operation.argument["ttl_s"] * (1 - DRIFT)
            hold = Hold(operation.result["fence"], operation.invoked, _end(operation), until)
            holds[operation.result["token"]] = hold
    ttl_of = {
        operation.result["token"]: operation.argument["ttl_s"]
        for operation in operations
        if operation.kind == "acquire" and operation.outcome == "ok" and operation.result is not None
    }
    _note_frees(operations, holds.values())
    for operation in sorted(operations, key=lambda each: each.invoked):
        if operation.kind in ("keepalive", "release"):
            faults += _follow(operation, holds, ttl_of)
    permits = max(
        (each.argument.get("permits", 1) for each in operations if each.kind == "acquire"), default=1
    )
    faults += _order(list(holds.values()), permits)
    faults += _renewals(operations, holds) if permits == 1 else []
    faults += _looks(operations, list(holds.values()))
    return faults


def holders_seen(answer: dict[str, Any]) -> dict[str, Any]:
    """The result of a `holder` operation, from the body of the answer."""
    seen = {"fence": answer["fence"]}
    if "holders" in answer:
        seen["fences"] = [each["fence"] for each in answer["holders"]]
    return seen


def _end(operation: Operation) -> float:
    return float("inf") if operation.returned is None else operation.returned


def _note_frees(operations: Sequence[Operation], holds: Iterable[Hold]) -> None:
    by_fence = {hold.fence: hold for hold in holds}
    for operation in operations:
        if operation.kind == "free" and (hold := by_fence.get(operation.argument["fence"])):
            hold.free_asked = min(hold.free_asked, operation.invoked)
            hold.until = min(hold.until, hold.free_asked)
            if operation.outcome == "ok":
                hold.freed = min(hold.freed, _end(operation))


def _follow(operation: Operation, holds: dict[str, Hold], ttl_of: dict[str, float]) -> list[str]:
    """Update a hold with a keepalive or release. The operations of one client are sequential."""
    token = operation.argument["token"]
    hold = holds.get(token)
    if hold is None:
        return [f"a token from nowhere: {token}"]
    if operation.invoked > hold.freed and operation.outcome == "ok" and any(operation.result.values()):
        return [f"fence {hold.fence} was freed by {hold.freed:.3f}, and its holder is not told"]
    if operation.outcome == "ok" and operation.kind == "keepalive" and not operation.result["is_held"]:
        until, hold.until = hold.until, min(hold.until, operation.invoked)
        if _end(operation) < until:
            return [f"fence {hold.fence} was lost by {_end(operation):.3f}, it lasts until {until:.3f}"]
    elif operation.kind == "release":
        until, hold.until = hold.until, min(hold.until, operation.invoked)
        is_refused = operation.outcome == "ok" and not operation.result["is_released"]
        if is_refused and _end(operation) < until:
            return [f"fence {hold.fence} was lost by {_end(operation):.3f}, it lasts until {until:.3f}"]
    elif operation.outcome == "ok":
        hold.until = min(hold.free_asked, max(hold.until, operation.invoked + ttl_of[token] * (1 - DRIFT)))
    return []


def _order(holds: list[Hold], permits: int) -> list[str]:
    faults = []
    holds.sort(key=lambda hold: hold.fence)
    longest: list[Hold] = []  # Of the earlier holds, those that end last. The first of them ends first.
    for number, hold in enumerate(holds):
        if number and hold.fence == holds[number - 1].fence:
            faults.append(f"two holders with fence {hold.fence}")
        elif len(longest) == permits and hold.acquired < longest[0].until:
            faults.append(
                f"fence {hold.fence} was granted by {hold.acquired:.3f}, fence {longest[0].fence} lasts "
                f"until {longest[0].until:.3f}" + (f" and {permits - 1} more hold" if permits > 1 else "")
            )
        longest = sorted([*longest, hold], key=lambda each: each.until)[-permits:]
    highest = 0
    in_order = sorted(holds, key=lambda hold: hold.acquired)
    place = 0
    for hold in sorted(holds, key=lambda hold: hold.asked):
        while place < len(in_order) and in_order[place].acquired < hold.asked:
            highest = max(highest, in_order[place].fence)
            place += 1
        if hold.fence < highest:
            faults.append(f"fence {hold.fence} was granted after fence {highest}")
    return faults


def _renewals(operations: Sequence[Operation], holds: dict[str, Hold]) -> list[str]:
    """Check that no keepalive succeeds after a later holder has acquired the lock."""
    in_order = sorted(holds.values(), key=lambda hold: hold.acquired)
    times = [hold.acquired for hold in in_order]
    highest: list[int] = []
    for hold in in_order:
        highest.append(max(hold.fence, highest[-1] if highest else 0))
    faults = []
    for operation in operations:
        if operation.kind != "keepalive" or operation.outcome != "ok" or not operation.result["is_held"]:
            continue
        own = holds.get(operation.argument["token"])
        before = bisect.bisect_left(times, operation.invoked)
        if own is not None and before and highest[before - 1] > own.fence:
            faults.append(f"fence {own.fence} was renewed after fence {highest[before - 1]} was granted")
    return faults


def _looks(operations: Sequence[Operation], holds: list[Hold]) -> list[str]:
    """Check that each `holder` operation returns the fences of the certain holders."""
    in_order = sorted(holds, key=lambda hold: hold.acquired)
    times = [hold.acquired for hold in in_order]
    faults = []
    for operation in operations:
        if operation.kind != "holder" or operation.outcome != "ok":
            continue
        seen = 0 if operation.result is None else operation.result["fence"]
        all_seen = (operation.result or {}).get("fences", [seen])
        before = bisect.bisect_left(times, operation.invoked)
        for hold in in_order[max(0, before - 8) : before]:
            if _end(operation) < hold.until and hold.fence not in all_seen:
                faults.append(f"at {_end(operation):.3f} fence {seen} was seen, {hold.fence} holds")
    return faults
