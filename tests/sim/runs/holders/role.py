"""What the roles of `holders.py` and `waiters.py` work with."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from kvstore.errors import KvError
from tests.sim.runs.holders.troubles import Troubles
from tests.sim.runs.holders.uptime import Uptime
from tests.sim.runs.together.site import Site
from tests.sim.world.plans import PlanClient
from tests.sim.world.threads import Thread

LATE_S = 0.5
"""A hold that is due ends within this time."""


@dataclass
class Role:
    """One performance of a role, with a lease, lock or queue of its own."""

    site: Site
    troubles: Troubles
    uptime: Uptime
    rng: Random
    failures: list[str]
    kind: str
    """A key of `HOLDS`."""
    name: str
    ttl_s: float

    @property
    def now(self) -> float:
        return self.site.world.now

    def client(self) -> PlanClient:
        return PlanClient(self.site.cluster, self.rng)

    def start(self, work: Callable[..., object], *arguments: object) -> Thread:
        """Clients have long timeouts, so any error that reaches their program is a failure."""

        def run() -> None:
            try:
                work(*arguments)
            except KvError as error:
                self.fail(f"the client raises {error!r}")

        (thread := Thread(run)).start()
        return thread

    def count(self, what: str) -> None:
        self.site.world.note(f"{self.name}: {what}")
        self.site.cluster.count(what)

    def fail(self, what: str) -> None:
        self.site.world.note(text := f"{self.name}, TTL {self.ttl_s:g} s, at {self.now:.2f}: {what}")
        self.failures.append(text)
