"""Scores nodes against their peers, to find the nodes and links that leaders should avoid.

A *symptom* is a problem, such as a slow disk, that one round of the nodes' reports shows. A lasting symptom
earns a *penalty*. The penalty stays for a while after the symptom has gone, and that time doubles whenever
the symptom returns. Penalties only steer transfers of leadership (`preference.py`); elections ignore them.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from statistics import median_high
from typing import Final, NamedTuple

from kvstore.placement.vitals import Penalty, Vitals
from kvstore.types import NodeId, machine_of

SLOW_DISK, FAR, FLAPPING, BAD_LINK = "slow_disk", "far", "flapping", "bad_link"

FACTOR: Final = 3
FLOOR_US: Final = 20_000
"""A node counts as slow (for disk syncs) or far (for round trips) if its time exceeds `FACTOR` times the
median of its peers, plus this many microseconds."""
LAGS_EXCUSED: Final = 4
"""Before nodes are compared, this multiple of a node's event loop delay is subtracted from its sync and
round-trip times. That delay is caused by load, and moving the leaders away would only move the load to
another node."""
CONFIRM_S: Final = 8.0
"""How long a symptom must last to earn a penalty. A single brief stall drops out of a node's measurements in
less time than this, and so earns no penalty."""
DELAY_S: Final = 30.0
DELAY_S_MAX: Final = 960.0
"""The longest time for which leaders avoid a node that has recovered."""
FORGET_S: Final = 3600.0
"""If a symptom returns after this long, its penalty starts at `DELAY_S` again instead of doubling."""


class Symptom(NamedTuple):
    kind: str
    nodes: tuple[NodeId, ...]
    """One node, or both ends of a link in sorted order."""


def symptoms(vitals: Mapping[NodeId, Vitals], may_lead: Container[NodeId]) -> set[Symptom]:
    """Compare the nodes' reports, and return their symptoms. Only nodes in `may_lead` can count as too far
    away."""
    syncs = {node: own.sync_us for node, own in vitals.items() if own.sync_us is not None}
    distances = {
        node: own.distance_us
        for node, own in vitals.items()
        if node in may_lead and own.distance_us is not None
    }
    found = {Symptom(SLOW_DISK, (node,)) for node in _outliers(syncs, vitals)}
    found |= {Symptom(FAR, (node,)) for node in _outliers(distances, vitals)}
    flapping = _flapping(vitals)
    if 2 * len({*map(machine_of, flapping)}) < len({*map(machine_of, vitals)}):
        found |= {Symptom(FLAPPING, (node,)) for node in flapping}
    steady = vitals.keys() - flapping
    for node in steady:
        own = vitals[node]
        # A link is unsteady only if both ends say so. If only one does, the other may just have restarted.
        mutual = [peer for peer in own.unsteady if peer in vitals and node in vitals[peer].unsteady]
        bad = steady.intersection((*own.unlinked, *mutual))
        found |= {Symptom(BAD_LINK, tuple(sorted((node, peer)))) for peer in bad}
    return found


def _outliers(times_us: Mapping[NodeId, int], vitals: Mapping[NodeId, Vitals]) -> Iterator[NodeId]:
    by_machine = {machine_of(node): times_us[node] for node in sorted(times_us, key=times_us.__getitem__)}
    for node, own_us in times_us.items():
        excess_us, machine = own_us - FLOOR_US - LAGS_EXCUSED * vitals[node].lag_us, machine_of(node)
        if excess_us > 0:
            others = [us for other, us in by_machine.items() if other != machine]
            if others and excess_us > FACTOR * median_high(others):
                yield node


def _flapping(vitals: Mapping[NodeId, Vitals]) -> set[NodeId]:
    """Return the nodes that most other machines repeatedly lose contact with. One report is not enough, since
    the reporter may be at fault."""
    machines = {*map(machine_of, vitals)}
    reports = {(machine_of(node), peer) for node, own in vitals.items() for peer in own.unsteady}
    counts = Counter(peer for machine, peer in reports if machine != machine_of(peer))
    return {node for node, count in counts.items() if 2 * count > len(machines - {machine_of(node)})}


class _Record(NamedTuple):
    delay_s: float
    seen_at: float


class Penalties:
    """Remembers the symptoms of earlier rounds."""

    def __init__(self) -> None:
        self.suspected: dict[Symptom, float] = {}
        """The symptoms of the latest round, and when each was first seen."""
        self._records: dict[Symptom, _Record] = {}

    def note(self, found: Iterable[Symptom], now: float) -> None:
        self.suspected = {each: self.suspected.get(each, now) for each in sorted(found)}
        self._records = {each: kept for each, kept in self._records.items() if now - kept.seen_at < FORGET_S}
        in_force = self.in_force(now)
        for each, since in self.suspected.items():
            kept = self._records.get(each)
            if kept and each in in_force:
                self._records[each] = _Record(kept.delay_s, now)
            elif now - since >= CONFIRM_S or each.kind == FLAPPING:
                self._records[each] = _Record(min(2 * kept.delay_s, DELAY_S_MAX) if kept else DELAY_S, now)

    def in_force(self, now: float) -> set[Symptom]:
        return {each for each, kept in self._records.items() if now - kept.seen_at < kept.delay_s}

    def report(self, now: float) -> tuple[Penalty, ...]:
        return tuple(
            Penalty(each.kind, each.nodes, kept.delay_s, now - kept.seen_at)
            for each, kept in sorted(self._records.items())
            if now - kept.seen_at < FORGET_S
        )

    def adopt(self, reported: Iterable[Penalty], now: float) -> None:
        """Merge in the penalties reported by nodes that ran the balancer before this one."""
        for each in reported:
            symptom, theirs = Symptom(each.kind, each.nodes), _Record(each.delay_s, now - each.age_s)
            ours = self._records.get(symptom, theirs)
            self._records[symptom] = max(ours, theirs, key=lambda kept: kept.seen_at)
