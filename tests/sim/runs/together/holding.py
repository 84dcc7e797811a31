"""Holders that never stop trying. They must lose nothing, whatever the other parts do to the store."""

from contextlib import suppress
from functools import partial

from kvstore.errors import KvError
from tests.sim.runs.holders.holds import HOLDS, keep_trying
from tests.sim.runs.together.part import Part
from tests.sim.world.plans import PlanClient

TTL_S = 12.0


class Holding(Part):
    begins = (0.0, 0.1)

    def run(self) -> None:
        for kind in self.rng.sample([*HOLDS], 2):
            self.site.program.spawn(partial(self._hold, kind))

    def _hold(self, kind: str) -> None:
        """It outlives `run`, because the last renewal may need the repair."""
        with suppress(KvError):  # A full disk or a switchover refuses new holds.
            hold = HOLDS[kind](PlanClient(self.cluster, self.rng), f"held-{kind}", TTL_S)
            self.is_busy = True
            if not keep_trying(hold, TTL_S, self.site.goes_on):
                self.harm.fail(f"a living holder has lost its hold: {kind}")
            self.cluster.count("holds kept")
            hold.end()
