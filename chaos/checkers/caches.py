"""Checks a cache: a get returns the last acknowledged put or a miss, never an older value.

| kind | argument | result |
|---|---|---|
| cached-put | `{"value"}`, no value twice for a key. A fill also has `"loaded"`, when its load began | |
| cached-get | | `{"value"}`; None: a miss |
| cached-delete | | |

An entry may be evicted at any time, so a miss counts as a delete: the earlier value must not come back. Each
key is therefore a register with unique values, for which linearizability can be decided quickly (Gibbons and
Korach, 1997): between the first answer that shows a value and the last request that reads it, the key must
have held no other value.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from chaos.history import Operation

HITS = 0.9
"""Minimum share of gets that must be hits, even under faults."""


class Zone(NamedTuple):
    """The time interval of one value, derived from the operations that wrote or read it."""

    shown: float
    """Earliest return time of these operations."""
    asked: float
    """Latest invocation time of these operations."""
    what: str

    @property
    def must_hold(self) -> bool:
        """Whether the key held the value throughout, from `shown` to `asked`. Otherwise one instant between
        `asked` and `shown` is enough."""
        return self.shown < self.asked


def check_caches(history: Iterable[Operation]) -> list[str]:
    """Describe each violation in the history, key by key."""
    by_key: dict[str, list[Operation]] = {}
    for operation in history:
        if operation.kind.startswith("cached-"):
            by_key.setdefault(operation.key, []).append(operation)
    return [
        f"cached {key}, not linearizable: {fault}"
        for key, own in sorted(by_key.items())
        for fault in _faults(own)
    ]


def check_hits(history: Iterable[Operation]) -> list[str]:
    """Check that the hit rate is at least `HITS`."""
    results = [each.result for each in history if each.kind == "cached-get" and each.outcome == "ok"]
    hits = sum(result is not None for result in results)
    if hits >= HITS * len(results):
        return []
    return [f"of {len(results)} gets only {hits} were hits"]


def _faults(operations: Sequence[Operation]) -> list[str]:
    written: dict[str, Operation] = {}
    seen: dict[str, list[Operation]] = {}
    zones: list[Zone] = []
    for operation in operations:
        if operation.kind == "cached-put":
            written[operation.argument["value"]] = operation
        elif operation.outcome == "ok" and operation.result is not None:
            seen.setdefault(operation.result["value"], []).append(operation)
        elif operation.outcome == "ok":
            what = "a miss" if operation.kind == "cached-get" else "a delete"
            zones.append(Zone(_returned(operation), operation.invoked, what))
    faults = [f"{value} was never put" for value in seen if value not in written]
    deletes = [each for each in operations if each.kind == "cached-delete" and each.outcome == "ok"]
    for value, put in written.items():
        gets = seen.get(value, [])
        first = min((_returned(get) for get in gets), default=float("inf"))
        if gets and put.outcome == "refused":
            faults.append(f"{value} was there, though its put was refused")
        if "loaded" in put.argument and any(_is_outdated(put, gets, delete) for delete in deletes):
            faults.append(f"{value} was there after a delete, though it was loaded before")
        if first < put.invoked:
            faults.append(f"{value} was there before it was put")
        if put.outcome == "ok":
            first = min(first, _returned(put))
        if first < float("inf"):
            last = max([put.invoked, *(get.invoked for get in gets)])
            zones.append(Zone(first, last, value))
    return faults + _clashes(zones)


def _is_outdated(fill: Operation, gets: list[Operation], delete: Operation) -> bool:
    return fill.argument["loaded"] < delete.invoked and any(_returned(delete) < get.invoked for get in gets)


def _clashes(zones: list[Zone]) -> list[str]:
    """Find lasting zones that overlap, and momentary zones that lie entirely within a lasting one."""
    lasting = sorted(zone for zone in zones if zone.must_hold)
    faults = [
        f"{former.what} was there until {former.asked:.3f}, though {latter.what} was at {latter.shown:.3f}"
        for former, latter in zip(lasting, lasting[1:], strict=False)
        if latter.shown < former.asked
    ]
    if faults:
        return faults
    place = 0
    for moment in sorted((zone for zone in zones if not zone.must_hold), key=lambda zone: zone.asked):
        while place < len(lasting) and lasting[place].asked <= moment.asked:
            place += 1
        if place == len(lasting):
            break
        around = lasting[place]
        if around.shown < moment.asked and moment.shown < around.asked:
            faults.append(
                f"{around.what} was there from {around.shown:.3f} to {around.asked:.3f}, "
                f"though {moment.what} was in between, at {moment.shown:.3f}"
            )
    return faults


def _returned(operation: Operation) -> float:
    assert operation.returned is not None, "an answer has a time"
    return operation.returned
