"""A member is away, and then catches up while the writes go on.

    python -m tests.sim --away --seeds 1-30

Meanwhile leaders change, and the other nodes restart. If their budget holds what the member has missed, it
gets no snapshot, and otherwise at most one for each shard. Its lag costs no node memory. Ordinary clients run
throughout, and get the verdict of any other seed (`scenario.py`).
"""

import math
from random import Random
from typing import Any

from msgspec.structs import replace

from kvstore.node.replication.host import DEFER_S, HostSettings
from kvstore.types import NodeId
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage, gather
from tests.sim.runs.aim import ANYTHING, Aim
from tests.sim.runs.scenario import SHORT_LOGS, Scenario
from tests.sim.world.cluster import Process, SimCluster

VALUE_BYTES = 4000
PUT_S = 0.1
HELD_BYTES_MAX = 4 * VALUE_BYTES / PUT_S
"""Four seconds of writes. The member is away for longer."""
CATCH_UP_S = 30.0
BEHIND_S = 2 * DEFER_S
"""Every follower applies `DEFER_S` late, so under load it may never be level on all shards at once."""


class Away(Scenario):
    may_apply_slowly = False

    def __init__(self, seed: int, *, aim: Aim = ANYTHING, **how: Any) -> None:
        super().__init__(seed, aim=aim._replace(faults=()), **how)
        self._fits = seed % 4 != 0
        self.cluster.maintenance = replace(SHORT_LOGS, kept_bytes_max=1 << 30 if self._fits else 3 << 16)
        self.faults.is_healing = True  # so that no start fails
        self._is_writing = True

    def _make_cluster(self) -> SimCluster:
        cluster = SimCluster(self.world, 3, self.rng.choice((1, 4)))
        cluster.think_s = 2.0
        return cluster

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return gather(stage._replace(has_all_kinds=True), ("registers",))

    def _watch(self, process: Process) -> None:
        super()._watch(process)
        process.node.maintenance._settings = self.cluster.maintenance

    def _run_with_faults(self) -> None:
        rng, cluster = Random(f"{self.seed}/away"), self.cluster
        absent, *others = rng.sample(cluster.node_ids(), 3)
        for client in self.clients:
            client.start()
        self._write(rng, others)
        self._run_for(3.0)
        cluster.kill(absent, power_loss=rng.random() < 0.5)
        self.faults.count("away")
        self._run_for(4.0)
        for _ in range(rng.randint(1, 3)):
            self._disturb(rng, others)
            self._run_for(4.0)
        cluster.start(absent)
        if self._fits:
            self._run_for(rng.choice((0.02, 0.2)))
            self._disturb(rng, others)
        if not any(self._keeps_up(absent) for _ in range(int(CATCH_UP_S / BEHIND_S))):
            self.failures.append(f"{absent} does not catch up while the writes go on")
        node = cluster.processes[absent].node
        if (count := node.replicas.snapshots.installed) > (0 if self._fits else len(node.host.replicas)):
            self.failures.append(f"{absent} has needed {count} snapshots")
        self._run_for(1.0)
        for process in cluster.processes.values():
            if process.node.replicas.snapshots.sender.pins():
                self.failures.append(f"{process.name} keeps a checkpoint")
        self._is_writing = False

    def _write(self, rng: Random, names: list[NodeId]) -> None:
        if self._is_writing:
            target = f"/v1/kv/~load{rng.randrange(8)}"
            self.cluster.request(
                rng.choice(names), "PUT", target, {}, rng.randbytes(VALUE_BYTES), lambda _: None
            )
            self.world.after(PUT_S, self._write, rng, names)

    def _disturb(self, rng: Random, names: list[NodeId]) -> None:
        """Move a leader, or restart a node. A crash while a segment is dropped may cost a snapshot."""
        name = rng.choice(names)
        if rng.random() < 0.5:
            shard = rng.choice(self.cluster.shard_map.shards)
            if leader := self.cluster.leader_of(shard):
                leader.node.transfers.ask(shard, next(each for each in names if each != leader.name))
            return
        self.world.run_while(lambda: self.cluster.processes[name].node.maintenance._is_reclaiming, 1.0)
        self.cluster.kill(name, power_loss=rng.random() < 0.5)
        self.cluster.start(name)

    def _keeps_up(self, name: NodeId) -> bool:
        """Whether the member applies within `BEHIND_S` what is committed now."""
        process, commits = self.cluster.processes[name], {}
        for replica in process.replicas():
            leader = self.cluster.leader_of(replica.shard)
            commits[replica.shard] = (
                leader.node.host.replicas[replica.shard].core.commit if leader else math.inf
            )
        self.world.run_until(self.world.now + BEHIND_S)
        is_level = all(each.machine.applied >= commits[each.shard] for each in process.replicas())
        return is_level and process.node.is_ready

    def _run_for(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)
        # A member that catches up receives much at once, and evicts it on its next tick.
        if not self.world.run_while(lambda: bool(self._over_memory()), HostSettings().tick_s):
            self.failures += self._over_memory()

    def _over_memory(self) -> list[str]:
        return [
            f"{process.name} holds {held} bytes of log in memory"
            for process in self.cluster.processes.values()
            if (held := sum(each.core.log.bytes_held for each in process.replicas())) > HELD_BYTES_MAX
        ]
