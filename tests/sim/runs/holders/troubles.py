"""The store's own troubles, one after the other. Clients reach every node that runs."""

import math
from collections.abc import Callable, Sequence
from random import Random

from kvstore.raft.quorum import majority
from kvstore.types import NodeId, ShardId, node_of
from tests.sim.runs.together.site import Site
from tests.sim.world import slow_apply
from tests.sim.world.threads import sleep

NODES_MIN = {
    "frozen_leader": 1,
    "killed_leader": 1,
    "restart_of_all": 1,
    "one_after_another": 1,
    "slow_disks": 1,
    "hung_disks": 1,
    "slow_apply": 1,
    "split": 1,
    "cut_off_leader": 3,
    "lost_majority": 3,
    "long_outage": 3,
    "transfers": 3,
}
"""Each trouble is a method of `Troubles`, and needs this many nodes. `move` needs one without a replica."""
LOAD_BYTES, LOADS_PER_S = 1000, 20
AFTERMATH_S = 1.0
"""Requests that a trouble has held up arrive within this time after it."""


class Troubles:
    def __init__(self, site: Site, rng: Random, ttl_s: float) -> None:
        self._site, self._cluster, self._world = site, site.cluster, site.world
        self._rng, self._ttl_s = rng, ttl_s
        self._key = b""
        self.calm_since = 0.0
        """Infinite during a trouble."""
        self.backlog_s = 0.0
        """By how much expiry may be late now: it waits for one round of the loaders, and applies behind
        another."""

    def strike(self, kind: str, key: bytes) -> None:
        """Aims a trouble at the key's shard, and returns when it is over."""
        self._world.note(f"trouble: {kind}")
        self._key, self.calm_since = key, math.inf
        getattr(self, kind)()
        while not self._cluster.has_all_leaders():
            sleep(0.1)
        sleep(AFTERMATH_S)
        self._world.note("calm")
        self.calm_since, self.backlog_s = self._world.now, 0.0

    def wait_for_calm(self) -> float:
        while self.calm_since == math.inf:
            sleep(0.2)
        return self._world.now

    # ---- the kinds -------------------------------------------------------------------------------

    def frozen_leader(self) -> None:
        self._freeze([self._leader()], self._length_s())

    def killed_leader(self) -> None:
        self._kill([self._leader()], self._length_s())

    def cut_off_leader(self) -> None:
        self._cut_off([self._leader()], self._length_s())

    def lost_majority(self) -> None:
        self._some_way()(self._some_majority(), self._ttl_s * self._rng.uniform(1.0, 2.0))

    def long_outage(self) -> None:
        """The nodes that die can withdraw no waiter, and the one that lives keeps the shard's clock."""
        self._kill(self._some_majority(), self._ttl_s * self._rng.uniform(2.0, 4.0))

    def restart_of_all(self) -> None:
        self._kill(self._cluster.node_ids(), self._length_s())

    def one_after_another(self) -> None:
        """After a long outage, the next two leaders fail before or just after their first entries."""
        self.lost_majority()
        for _ in range(2):
            leader = self._leader()
            sleep(self._rng.choice((0.0, 0.003, 0.01, 0.1)))
            self._some_way()([leader], self._rng.uniform(1.0, 3.0))

    def transfers(self) -> None:
        for _ in range(self._rng.randint(1, 5)):
            target = self._rng.choice(self._voters())
            process = self._cluster.processes[self._leader()]
            if target != process.name:
                self._site.ask("POST", f"/v1/shards/{self._shard()}/transfer", {"to": target})
            sleep(self._rng.uniform(0.5, 2.0))

    def slow_disks(self) -> None:
        disks, sync_s = [each.disk for each in self._cluster.machines.values()], self._rng.choice((0.03, 0.2))
        for disk in disks:
            disk.slow_down(sync_s)
        sleep(self._length_s())
        for disk in disks:
            disk.recover()

    def hung_disks(self) -> None:
        names, seconds = self._rng.choice(([self._leader()], self._some_majority())), self._length_s()
        self._world.note(f"the disks of {names} hang for {seconds:.1f} s")
        for name in names:
            self._cluster.machines[name].disk.hung_until = self._world.now + seconds
        sleep(seconds)

    def slow_apply(self) -> None:
        """Loaders keep the leader, or all nodes, from ever having applied everything. The shard serves."""
        cluster, names = self._cluster, self._rng.choice(([self._leader()], self._cluster.node_ids()))
        until, via = self._world.now + 2 * self._length_s(), self._rng.choice(cluster.node_ids())
        target = f"/v1/kv/{cluster.key_in(self._shard(), 'bulk')}"

        def load(_: object = None) -> None:
            if self._world.now < until:
                cluster.request(
                    via, "PUT", target, {}, bytes(LOAD_BYTES), lambda _: self._world.after(0.01, load)
                )

        for name in names:
            slow_apply.slow_down(cluster.processes[name], LOADS_PER_S * LOAD_BYTES)
        loader_count = self._rng.choice((4, 10, 30))
        self.backlog_s = 2 * loader_count / LOADS_PER_S
        for number in range(loader_count):
            self._world.after(0.02 * number, load)
        sleep(until - self._world.now)
        for name in names:
            slow_apply.recover(cluster.processes[name])

    def split(self) -> None:
        """Half of the splits meet an outage, at about the time of the seal."""
        count = self._cluster.shard_map.count
        if count < 4 and self._site.ask("PATCH", "/v1/cluster", {"shards": 2 * count}):
            until = self._world.now + 5.0
            while self._world.now < until and not any(each.machine.seal for each in self._site.replicas()):
                sleep(0.01)
            if self._rng.random() < 0.5:
                self._some_way()(self._cluster.node_ids(), self._length_s())

    def move(self) -> None:
        if others := sorted(self._cluster.machines.keys() - self._voters()):
            move = {"from": self._leader(), "to": self._rng.choice(others)}
            self._site.ask("POST", f"/v1/shards/{self._shard()}/move", move)

    # ---- their means -----------------------------------------------------------------------------

    def _some_way(self) -> Callable[[Sequence[NodeId], float], None]:
        return self._rng.choice((self._freeze, self._kill, self._cut_off))

    def _freeze(self, names: Sequence[NodeId], seconds: float) -> None:
        for name in names:
            self._world.note(f"{name} is frozen for {seconds:.1f} s")
            self._cluster.processes[name].runtime.paused_until = self._world.now + seconds
        sleep(seconds)

    def _kill(self, names: Sequence[NodeId], seconds: float) -> None:
        for name in names:
            self._cluster.kill(name, power_loss=self._rng.random() < 0.5)
        sleep(seconds)
        for name in names:
            self._cluster.start(name)

    def _cut_off(self, names: Sequence[NodeId], seconds: float) -> None:
        for name in names:
            self._world.note(f"{name} is cut off for {seconds:.1f} s")
            self._cluster.network.cut |= {*self._cluster.links_to(name), *self._cluster.links_from(name)}
        sleep(seconds)
        self._cluster.network.cut.clear()

    def _length_s(self) -> float:
        return self._ttl_s * self._rng.choice((0.1, 0.4, 1.0, 1.0)) * self._rng.uniform(1.0, 1.5)

    def _shard(self) -> ShardId:
        return self._cluster.shard_map.shard_of(self._key)

    def _leader(self) -> NodeId:
        while (process := self._cluster.leader_of(self._shard())) is None:
            sleep(0.003)
        return process.name

    def _voters(self) -> list[NodeId]:
        replica = self._cluster.processes[self._leader()].node.host.replicas[self._shard()]
        return [*map(node_of, replica.core.configuration.voters)]

    def _some_majority(self) -> list[NodeId]:
        voters = self._voters()
        return self._rng.sample(voters, majority(len(voters)))
