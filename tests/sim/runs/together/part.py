"""What every entry of `PARTS` in `scenario.py` has."""

from random import Random

from tests.sim.runs.together.harm import NoHarm
from tests.sim.runs.together.site import Site


class Part:
    """`run` and `finish` are threads, and run only if the seed has drawn the part."""

    share = 0.5
    """Of the seeds that draw it."""
    begins = (0.25, 0.4, 0.55)
    """When it may begin, as shares of the run. There are few such moments, so that brief parts meet."""

    def __init__(self, site: Site, harm: NoHarm, rng: Random) -> None:
        self.site, self.harm, self.rng = site, harm, rng
        self.cluster, self.world = site.cluster, site.world
        self.is_busy = False
        self._last: object = 0

    def run(self) -> None:
        """Returns soon after the healing has begun, and leaves no condition behind."""

    def is_active(self) -> bool:
        """Whether it was seen at work since the last call, drawn or not."""
        return self.is_busy

    def finish(self) -> None:
        """Its own checks, after all others."""

    def _has_changed(self, count: object) -> bool:
        before, self._last = self._last, count
        return before != count
