"""Compares a copy with its source. `MAY_DIFFER` is the list of `docs/reference/copies.md`, row by row."""

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from kvstore.store.leases.ops import PLACEHOLDER_TTL_MS
from tests.sim.runs.copies.view import View
from tests.sim.runs.copies.witness import Sighting


class Pair(NamedTuple):
    cut: Sighting
    copy: View
    is_standby: bool
    slack_ms: float
    """How far the time that has passed, and the faults of clocks, can have moved a time to live."""
    age_ms: float
    """The same for an idle time."""
    passed_ms: float = 0
    """If positive, the least that a key's time to live must have lost."""


class Difference(NamedTuple):
    thing: str
    field: str
    """Empty if one side lacks the whole thing."""
    was: Any
    now: Any

    def is_loss_of(self, *things: str) -> bool:
        return not self.field and self.now is None and self.thing.startswith(things)


def _revisions(found: Difference, pair: Pair) -> bool:
    is_kept = found.thing.startswith(("etcd key", "key _etcd/")) and not pair.is_standby
    return found.field == "revision" and found.now > found.was and not is_kept


def _times(found: Difference, pair: Pair) -> bool:
    fields = pair.cut.view.get(found.thing, {})
    if found.field == "since_ms":
        return all(
            abs(now - was) <= pair.age_ms for was, now in zip(found.was, found.now or (), strict=False)
        )
    if found.is_loss_of(""):
        return (
            min(_span_ms(fields), _span_ms(pair.cut.view.get(f"lease {fields.get('lease')}", {})))
            <= pair.slack_ms
        )
    is_running = found.field == "left_ms" and None not in (found.was, found.now)
    is_of_key = "key" in found.thing.split()[:3]
    if (
        is_running
        and is_of_key
        and not fields.get("lease")
        and max(0, found.was - found.now) < pair.passed_ms
    ):
        return False
    return is_running and abs(found.now - _span_ms(fields)) <= pair.slack_ms


def _span_ms(fields: dict[str, Any]) -> float:
    """The time with which a thing begins in a copy. Leases and holds have their whole TTL again."""
    return next((fields[each] for each in ("ttl_ms", "left_ms") if fields.get(each) is not None), math.inf)


def _ended_leases(found: Difference, pair: Pair) -> bool:
    """At the source these keys name a lease that does not list them."""
    named = [
        name[4:]
        for name, its in pair.cut.view.items()
        if name[:4] == "key " and found.thing == f"lease {its['lease']}"
    ]
    is_placeholder = not found.field and found.was is None and found.now.get("ttl_ms") == PLACEHOLDER_TTL_MS
    return (
        (is_placeholder or found.field == "keys")
        and bool(named)
        and sorted(pair.copy[found.thing]["keys"]) == sorted(named)
    )


def _read_late(found: Difference, pair: Pair) -> bool:
    """No key may differ for this reason, and so neither may the keys of a lease."""
    if found.thing.startswith(("lease", "etcd lease")):
        return found.field != "keys" and (pair.cut.is_resumed or pair.cut.has_new_replica)
    return pair.cut.is_resumed and found.thing.startswith(("authentication", "user", "role", "quota"))


MAY_DIFFER: dict[str, Callable[[Difference, Pair], bool]] = {
    "revisions": _revisions,
    "history": lambda found, _: found.is_loss_of("history"),
    "times": _times,
    "locks": lambda found, _: found.is_loss_of("holder", "key _locks/", "key _elections/"),
    "retries": lambda found, _: found.is_loss_of("retry"),
    "rate limits and caches": lambda found, _: found.is_loss_of("counter", "cached"),
    "keys of an ended lease": _ended_leases,
    "leases, users and quotas": _read_late,
}


def judge(pair: Pair) -> Iterator[tuple[str | None, str]]:
    """Yields each difference: the row that allows it, if any, and its description."""
    for found in _differences(pair.cut.view, pair.copy):
        row = next((row for row, allows in MAY_DIFFER.items() if allows(found, pair)), None)
        yield row, f"{found.thing}: {found.field or 'it'} was {found.was}, and is {found.now}"
    revisions: dict[int, set[int]] = {}
    for name, fields in pair.cut.view.items():
        if name.startswith("etcd key") and name in pair.copy:
            revisions.setdefault(fields["revision"], set()).add(pair.copy[name]["revision"])
    ordered = [now for was in sorted(revisions) for now in revisions[was]]
    if len(ordered) > len(revisions) or ordered != sorted(set(ordered)):
        yield None, f"etcd's revisions are split, joined or reordered: {revisions}"


def _differences(source: View, copy: View) -> Iterator[Difference]:
    for thing in sorted({*source, *copy}):
        was, now = source.get(thing), copy.get(thing)
        if was is None or now is None:
            yield Difference(thing, "", was, now)
            continue
        for field in sorted({*was, *now}):
            if was.get(field) != now.get(field):
                yield Difference(thing, field, was.get(field), now.get(field))
