"""The parts for `faults/timing.py`."""

from tests.sim.faults import timing
from tests.sim.runs.together.part import Part

SETTLE_S = 0.5
"""The calls of a burst have ended after this time."""


class Late(Part):
    """The scenario makes each process late from its start."""

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("late passes", 0))


class Bursts(Part):
    begins = (0.1, 0.25)

    def run(self) -> None:
        while self.site.goes_on(self.rng.uniform(*timing.GAP_S)):
            self.is_busy = self.harm.is_leadership_asked = True
            timing.burst(self.cluster, self.rng)
            self.site.goes_on(SETTLE_S)
            self.is_busy = self.harm.is_leadership_asked = False
