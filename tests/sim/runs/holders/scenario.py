"""A living holder keeps its hold, and a dead one loses it after one TTL plus the outages.

    python -m tests.sim --holders --seeds 1-50

Each seed draws some `ROLES`, each with a kind of hold (`holds.py`), and lets troubles strike (`troubles.py`).
A role says what it demands. It judges the answers that its clients get, by the simulator's own count of the
outages (`uptime.py`). Some seeds have only one role, so that their shards are idle, or have only queues.

An `Aim` names troubles as its faults, and roles as its clients.
"""

from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import Any

import msgspec

from kvstore.base.config.settings import PlacementSettings
from kvstore.node.features import SUPPORTED
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage
from tests.sim.runs.aim import ANYTHING, Aim
from tests.sim.runs.holders import holders, waiters
from tests.sim.runs.holders.holds import HOLDS, QUEUES
from tests.sim.runs.holders.role import Role
from tests.sim.runs.holders.troubles import NODES_MIN, Troubles
from tests.sim.runs.holders.uptime import Uptime
from tests.sim.runs.scenario import Scenario
from tests.sim.runs.together.site import Site
from tests.sim.world.cluster import SimCluster
from tests.sim.world.kvctl import exchange, virtual_clients
from tests.sim.world.threads import Thread, sleep

ROLES = {
    "living": (holders.living, [*HOLDS]),
    "python": (holders.python, [each for each in HOLDS if each != "etcd"]),
    "block": (holders.block, ["lease", *QUEUES]),
    "dead": (holders.dead, [*HOLDS]),
    "hung": (waiters.hung, [*QUEUES]),
    "patient": (waiters.patient, [*QUEUES]),
    "impatient": (waiters.impatient, [*QUEUES]),
    "very_patient": (waiters.very_patient, [*QUEUES]),
}
"""With the kinds of holds that each can have."""
CROWD = {"living": 4, "python": 2, "block": 2, "dead": 3, "hung": 1, "patient": 1, "impatient": 1}
TTLS_S = (6.0, 6.0, 9.0)
"""Two thirds of a TTL must cover what is not made up for of three outages in a row, and the search for a node
that serves."""
MOVE_WEIGHT = 4
"""Few seeds have a node to move a replica to, so these move often."""
CALM_S = (2.0, 6.0)
RUN_S_MAX = 400.0
"""Beyond the time of the troubles."""


class Holders(Scenario):
    """Troubles begin for one and a half times `fault_s`."""

    may_apply_slowly = False
    """The waits between slices would be outages that `Uptime` does not see."""

    def __init__(self, seed: int, *, aim: Aim = ANYTHING, **how: Any) -> None:
        super().__init__(seed, aim=aim._replace(faults=()), **how)
        possible = [kind for kind, least in NODES_MIN.items() if least <= len(self.cluster.machines)]
        if len(self.cluster.machines) > self.cluster.config.replication:
            possible += ["move"] * MOVE_WEIGHT
        self._kinds = aim.faults or possible
        self.append_bytes_max = 1 << 20
        self.site = Site(self.cluster, Random(f"{seed}/site"))
        self._threads: dict[str, Thread] = {}
        self._is_over = False

    def _make_cluster(self) -> SimCluster:
        nodes = self.aim.nodes or self.rng.choice((1, 3, 3, 3, 5))
        replication = min(nodes, self.rng.choice((3, 3, 5)))
        cluster = SimCluster(self.world, nodes, self.rng.choice((1, 1, 2)), replication)
        cluster.config = msgspec.structs.replace(cluster.config, placement=PlacementSettings())
        return cluster

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return []

    def _run(self) -> None:
        self.site.program.link = partial(exchange, [self.cluster])
        with virtual_clients(self.world), self.site.cleanup:
            self.cluster.start_all()
            self.site.program.spawn(self._direct)
            limit_s = 1.5 * self.fault_s + RUN_S_MAX
            if not self.world.run_while(lambda: not (self._is_over or self.failures), limit_s, 0.5):
                waiting = [name for name, thread in self._threads.items() if thread.is_alive()]
                self.failures.append(f"the run does not end: {waiting}")
        if not self.failures:
            self._converge()
            self._check_outcome()

    def _direct(self) -> None:
        site, rng = self.site, self.rng
        while not self.cluster.has_all_leaders() or site.levels() != {SUPPORTED}:
            sleep(0.2)
        ttl_s, uptime = rng.choice(TTLS_S), Uptime(self.cluster)
        troubles = Troubles(site, Random(f"{self.seed}/troubles"), ttl_s)
        for part, kind in self._cast():
            name = f"{part}-{kind}"
            role = Role(
                site, troubles, uptime, Random(f"{self.seed}/{name}"), self.failures, kind, name, ttl_s
            )
            self._threads[name] = role.start(self._repeat, part, role)
        until = self.world.now + 1.5 * self.fault_s
        sleep(rng.uniform(*CALM_S))
        while self.world.now < until:
            self.faults.count(kind := rng.choice(self._kinds))
            troubles.strike(kind, rng.randbytes(4))
            sleep(rng.uniform(*CALM_S))
        site.healing.set()
        for thread in self._threads.values():
            thread.join()
        self._is_over = True

    def _cast(self) -> list[tuple[str, str]]:
        """Pairs of a role and a kind of hold."""
        counts, draw = CROWD, self.rng.random()
        if self.aim.clients:
            counts = {part: CROWD.get(part, 1) for part in self.aim.clients}
        elif draw < 0.05:
            counts = {"very_patient": 1}
        elif draw < 0.2:
            return [(self.rng.choice(("living", "dead")), "job")]
        elif draw < 0.4:
            counts = {self.rng.choice([*CROWD]): 1}
        return [(part, kind) for part in counts for kind in self.rng.sample(ROLES[part][1], counts[part])]

    def _repeat(self, part: str, role: Role) -> None:
        for number in count():
            role.troubles.wait_for_calm()
            if not self.site.goes_on(role.rng.uniform(0, 1.0)):
                return
            ROLES[part][0](replace(role, name=f"{role.name}-{number}"))
