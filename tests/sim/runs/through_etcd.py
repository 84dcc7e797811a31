"""A seed's faults and splits, aimed at the shard of etcd's key space, with clients of the etcd port. The
verdict is that of any other seed (`scenario.py`), and of the checker of watches.

    python -m tests.sim --etcd --seeds 1-20
"""

from typing import Any

from chaos.etcd_requests import STORED_PREFIX
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage, probers
from tests.sim.clients.etcd_clients import PREFIX, EtcdClient, EtcdWatcher
from tests.sim.runs.scenario import Scenario


class ThroughEtcd(Scenario):
    def __init__(self, seed: int, **how: Any) -> None:
        super().__init__(seed, **how)
        self.faults.favourite = STORED_PREFIX

    def _make_clients(self, stage: Stage) -> list[Caller]:
        """The probers write ordinary keys, which leaves gaps in the revisions of the key space."""
        rng = stage.rng_of("etcd")
        keys = [f"{PREFIX}k{number}" for number in range(rng.choice((1, 2, 6)))] + [f"{PREFIX}count"]
        self._writers = [
            EtcdClient(self.cluster, number, self.history, stage.rng_of(f"etcd/{number}"), keys)
            for number in range(7)
        ]
        self._writers[-1].compact_share = rng.choice((0.0, 0.0, 0.05))
        # A reader that stays with a node after it has lost the leadership exposes stale reads.
        for reader in self._writers[:2]:
            reader.read_share, reader.loyalty, reader.wants_leader_of = 0.9, 0.95, STORED_PREFIX
        self._watchers = [
            EtcdWatcher(self.cluster, number, self.history, stage.rng_of(f"etcd/{number}"))
            for number in (40, 41, 42)
        ]
        return [*self._writers, *self._watchers, *(probers(stage) if self.aim.has_clients("probers") else ())]

    def _check_outcome(self) -> None:
        held = self._writers[0].read_all()
        for watcher in self._watchers:
            self.failures += watcher.catch_up(held)
        self._converge()
        super()._check_outcome()
