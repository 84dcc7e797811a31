"""Measures this node's disk, event loop and links, so that it can be scored against its peers."""

from collections import defaultdict, deque
from collections.abc import Collection
from statistics import median_low
from typing import Final

from kvstore.base.runtime.measures import Recent
from kvstore.node.replication.host import Host
from kvstore.placement.vitals import Vitals
from kvstore.types import NodeId, machine_of

SYNCS_MIN: Final = 5
LAPSES: Final = 3
LAPSES_S: Final = 180.0
UNSTEADY_S: Final = 15.0
"""A peer that has gone silent `LAPSES` times within `LAPSES_S` is reported as unsteady for this long after
its return."""
REORDERED: Final = 10
"""If a heartbeat's number has fallen by more than this, the peer has restarted. A smaller fall is
reordering."""


class VitalsMeter:
    def __init__(self, host: Host) -> None:
        self._host = host
        self._round_trips: dict[NodeId, Recent] = defaultdict(Recent)
        self._lapses: dict[NodeId, deque[float]] = defaultdict(lambda: deque(maxlen=LAPSES))
        """When each peer last came back from a silence or a restart."""
        self._seqs: dict[NodeId, int] = {}

    def on_round_trip(self, node: NodeId, seconds: float) -> None:
        self._round_trips[node].note(seconds, self._host.runtime.now())

    def on_heartbeat(self, node: NodeId, seq: int, silence_s: float) -> None:
        if silence_s > self._host.settings.lapse_s or seq + REORDERED < self._seqs.get(node, 0):
            self._lapses[node].append(self._host.runtime.now())
        self._seqs[node] = seq

    def round_trips_s(self, reached: Collection[NodeId]) -> dict[NodeId, float]:
        """The shortest of the recent round trips to each peer. The shortest is used because it includes the
        least queueing."""
        now = self._host.runtime.now()
        return {node: min(times) for node in reached if (times := self._round_trips[node].read(now))}

    def read(self, reached: Collection[NodeId]) -> Vitals:
        host, now = self._host, self._host.runtime.now()
        syncs, lags = host.log.recent_syncs.read(now, SYNCS_MIN), host.ticks.recent_delays.read(now)
        by_machine = {machine_of(node): seconds for node, seconds in self.round_trips_s(reached).items()}
        by_machine.pop(machine_of(host.me), None)
        return Vitals(
            _us(median_low(syncs)) if syncs else None,
            _us(median_low(lags or [0.0])),
            _us(median_low(by_machine.values())) if by_machine else None,
            tuple(sorted({*host.peers}.difference(reached).union(host.lanes.broken))),
            tuple(
                node
                for node, at in sorted(self._lapses.items())
                if len(at) == LAPSES and at[-1] - at[0] < LAPSES_S and now - at[-1] < UNSTEADY_S
            ),
        )


def _us(seconds: float) -> int:
    return max(0, round(seconds * 1e6))
