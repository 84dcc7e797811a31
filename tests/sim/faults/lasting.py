"""Faults of one machine or link that do not end by themselves. `runs/sick.py` runs one in each seed."""

import json
from functools import partial
from random import Random

from kvstore.base.http.messages import Response
from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.base.runtime.protocols import Lane
from kvstore.server.process import HAND_OVER_S
from kvstore.types import NodeId, node_of
from tests.sim.world import slow_apply
from tests.sim.world.cluster import SimCluster
from tests.sim.world.network import Link

USUAL_PUT_S = 0.15
PACKET_BYTES = 1400
BACKLOG_BYTES = 4 << 20
CATCH_UP_S = 10.0
"""A thin link needs this long for the backlog."""
SLOW_BYTES_PER_S = 5000
FAILOVER_S = 3.0
WASTE_MAX = 1.3
"""A node that catches up may be sent this multiple of its backlog."""


class Lasting:
    """A fault, and what the cluster must achieve under it."""

    mark_s = 10.0
    """From this long after the fault has begun, every ready node must serve everything."""
    stays_ready = False
    """Whether the sick node must report ready, as all others must."""
    must_not_lead = False
    """Whether the sick node must lose its leaderships, so that the others answer as fast as ever."""
    keeps_leaders = False
    worker_count = 1
    """How many Redis workers wait at the sick node."""
    named_by: tuple[str, ...] = ()
    """One of these checks of `doctor` must name the sick node."""

    def __init__(self, cluster: SimCluster, rng: Random, sick: NodeId | None = None) -> None:
        self.cluster, self.world, self.network, self.rng = cluster, cluster.world, cluster.network, rng
        self.sick = sick or cluster.leader_of(rng.choice(cluster.shard_map.shards)).name
        self.others = [name for name in cluster.node_ids() if name != self.sick]
        self.excused = set() if self.stays_ready else {self.sick}
        """The nodes that may be unready."""
        self.failures: list[str] = []

    async def prepare(self) -> None:
        """What has happened before."""

    async def run(self) -> None:
        """Cause the fault. The nodes are examined at least until this returns."""

    def end(self) -> None:
        """Undo what the healing of ordinary faults does not."""
        self.network.frame_bytes_max.clear()
        self.cluster.admit(*sorted(self.network.astray))

    def _ask(self, name: NodeId, method: str, target: str, body: bytes = b"") -> Promise[Response]:
        answer: Promise[Response] = Promise()
        self.cluster.request(name, method, target, {}, body, partial(self.world.after, 0.0, answer.resolve))
        return answer

    def _links(self) -> list[Link]:
        return self.cluster.links_to(self.sick) + self.cluster.links_from(self.sick)

    def _some_links(self) -> list[Link]:
        into, out = self.cluster.links_to(self.sick), self.cluster.links_from(self.sick)
        return self._draw("links", into + out, into, out, [self.rng.choice(out)])

    def _draw(self, what: str, *choices):
        choice = self.rng.choice(choices)
        self.world.note(f"{what}: {choice}")
        return choice


class Healthy(Lasting):
    mark_s = 30.0
    stays_ready = True
    keeps_leaders = True


class Hiccup(Healthy):
    """A disk is slow, but too briefly for leaders to move."""

    mark_s = 15.0

    async def run(self) -> None:
        disk = self.cluster.machines[self.sick].disk
        disk.slow_down(0.2)
        await self.world.sleep(5.0)
        disk.recover()


class AllDisksSlow(Healthy):
    async def run(self) -> None:
        sync_s = self._draw("sync_s", 0.05, 0.2)
        for machine in self.cluster.machines.values():
            machine.disk.slow_down(sync_s)


class BrokenPair(Lasting):
    """The link between two nodes fails in one direction or both, and they reach all others."""

    mark_s = 5.0
    stays_ready = True
    named_by = ("links",)

    async def run(self) -> None:
        other = self._draw("other", *self.others)
        there, back = (self.sick, other), (other, self.sick)
        links = self._draw("links", [there, back], [there, back], [there], [back])
        if self._draw("is refused", True, False):
            self.cluster.refuse(*links)
        else:
            self.network.cut.update(links)


class SmallFrames(Lasting):
    """A wrong MTU. It shows with the first large value."""

    named_by = ("links",)

    async def run(self) -> None:
        self.network.frame_bytes_max |= dict.fromkeys(self._some_links(), PACKET_BYTES)
        for name in self.cluster.node_ids():
            for shard in self.cluster.shard_map.shards:
                target = f"/v1/kv/{self.cluster.key_in(shard, 'large')}"
                self.cluster.request(name, "PUT", target, {}, b"x" * 2 * PACKET_BYTES, lambda _: None)


class SilentConnections(Lasting):
    stays_ready = True

    async def run(self) -> None:
        lanes = self._draw("lanes", list(Lane), [Lane.CONTROL], [Lane.APPEND])
        for link in self._some_links():
            self.network.silence(*link, lanes)


class SlowDisk(Lasting):
    mark_s = 30.0
    must_not_lead = True
    named_by = ("scores",)

    async def run(self) -> None:
        self.cluster.machines[self.sick].disk.slow_down(self._draw("sync_s", 0.2, 0.8))


class FarNode(Lasting):
    mark_s = 30.0
    stays_ready = True
    must_not_lead = True
    named_by = ("scores",)
    worker_count = 40

    async def run(self) -> None:
        self.network.delays |= dict.fromkeys(self._links(), self._draw("round_trip_s", 0.15, 0.3) / 2)


class FlappingNode(Lasting):
    """It loses its links or its process again and again, and in the end seems well for a while."""

    mark_s = 30.0
    must_not_lead = True
    named_by = ("scores",)

    async def run(self) -> None:
        restarts = self._draw("restarts", True, False)
        for _ in range(3):
            if restarts:
                self.cluster.kill(self.sick, power_loss=False)
            self.cluster.refuse(*self._links())
            await self.world.sleep(3.0)
            self.cluster.admit(*self._links())
            if restarts:
                self.cluster.start(self.sick)
            await self.world.sleep(8.0)


class HungNode(Lasting):
    """It does nothing, and closes no connection."""

    named_by = ("nodes",)

    async def run(self) -> None:
        self.cluster.processes[self.sick].runtime.paused_until = self.world.now + 3600


class HungDisk(Lasting):
    async def run(self) -> None:
        disk = self.cluster.machines[self.sick].disk
        disk.hung_until, disk.hung_thread = self.world.now + 3600, self._draw("thread", "wal", None)

    def end(self) -> None:
        self.cluster.kill(self.sick, power_loss=True)


class CutOffNode(Lasting):
    """It cannot send, or receive, or do either."""

    named_by = ("links",)

    async def run(self) -> None:
        self.network.cut.update(self._some_links())


class ThinLink(Lasting):
    """A node returns far behind, and catches up from the log or by snapshots."""

    mark_s = 0.0
    value_sizes: tuple[int, ...] = (256 << 10, 1 << 20)

    async def prepare(self) -> None:
        shards = sorted(
            {*self.cluster.processes[self.sick].node.host.replicas} & {*self.cluster.shard_map.shards}
        )
        await self._stop()
        value_bytes = self._draw("value_bytes", *self.value_sizes)
        for number in range(BACKLOG_BYTES // value_bytes):
            key = self.cluster.key_in(shards[number % len(shards)], f"backlog{number}-")
            value = self.rng.randbytes(value_bytes // 2).hex().encode()
            if (response := await self._ask(self.others[0], "PUT", f"/v1/kv/{key}", value)).status != 201:
                self.failures.append(f"a put fails without {self.sick}: {response.body}")
        await self.world.sleep(3.0)
        self._missed = {
            shard: self.cluster.leader_of(shard).node.host.replicas[shard].core.commit for shard in shards
        }
        self.network.throttle(self.cluster.links_to(self.sick), BACKLOG_BYTES * 8 / CATCH_UP_S / 1e6)

    async def run(self) -> None:
        before, until = self.network.bytes_sent_to(self.sick), self.world.now + 2 * CATCH_UP_S
        self._return()
        while self._is_behind() and self.world.now < until:
            if self.cluster.machines[self.sick].lives > 1 and is_ready(self.cluster, self.sick):
                self.failures.append(f"{self.sick} is ready before it has caught up")
            await self.world.sleep(0.1)
        if (waste := (self.network.bytes_sent_to(self.sick) - before) / BACKLOG_BYTES) > WASTE_MAX:
            self.failures.append(f"{self.sick} was sent {waste:.2f} times its backlog")
        if self._is_behind():
            self.failures.append(f"{self.sick} does not catch up")

    def _is_behind(self) -> bool:
        replicas = self.cluster.processes[self.sick].node.host.replicas
        return any(
            shard not in replicas or replicas[shard].machine.applied < index
            for shard, index in self._missed.items()
        )

    def _return(self) -> None:
        self.cluster.start(self.sick)

    async def _stop(self) -> None:
        """As after SIGTERM."""
        node = self.cluster.processes[self.sick].node
        node.health.is_leaving = True
        node.transfers.hand_over()
        await self.world.sleep(HAND_OVER_S)
        self.cluster.kill(self.sick, power_loss=False)


class LaggingNode(ThinLink):
    """It has fallen behind without a restart, so it may be ready while it catches up."""

    mark_s = 2.0
    value_sizes = (64 << 10, 256 << 10)

    async def run(self) -> None:
        await gather([spawn(super().run()), spawn(self._offer_leadership())])

    async def _offer_leadership(self) -> None:
        await self.world.sleep(self.mark_s)
        shard, began = min(self._missed), self.world.now
        leader = self.cluster.leader_of(shard)
        leader.node.transfers.ask(shard, self.sick)
        await self._ask(leader.name, "PUT", f"/v1/kv/{self.cluster.key_in(shard, 'offered')}")
        if self.world.now - began > USUAL_PUT_S:
            self.failures.append(f"writes wait for a transfer to {self.sick}")

    def _return(self) -> None:
        self.cluster.admit(*self._links())

    async def _stop(self) -> None:
        self.cluster.refuse(*self._links())
        await self.world.sleep(3.0)


class RollingRestart(ThinLink):
    """A node stops once the one before it is ready, or `can-stop` allows it. The first is far behind."""

    async def run(self) -> None:
        asks = self._draw("asks can-stop", True, False)
        self._return()
        for name, down_s in zip(self.others, (6.0, 0.5), strict=False):
            while not (await self._can_stop(name) if asks else is_ready(self.cluster, self.sick)):
                await self.world.sleep(0.5)
            self.sick = name
            self.excused.add(name)
            await self._stop()
            await self.world.sleep(down_s)
            self._return()
        while not all(is_ready(self.cluster, name) for name in self.excused):
            await self.world.sleep(0.5)

    async def _can_stop(self, name: NodeId) -> bool:
        return json.loads((await self._ask(name, "GET", f"/v1/nodes/{name}/can-stop")).body).get("can_stop")


class SlowApply(Lasting):
    """A follower has the whole log, and needs a minute to apply it. Then its leader stops or dies."""

    mark_s = 8.0
    stays_ready = True

    async def prepare(self) -> None:
        self._shard = self.rng.choice(self.cluster.shard_map.shards)
        leader = self.cluster.leader_of(self._shard)
        voters = leader.node.host.replicas[self._shard].core.configuration.voters
        self.sick = self.rng.choice([each for each in map(node_of, voters) if each != leader.name])
        self.others = [name for name in self.cluster.node_ids() if name != self.sick]

    async def run(self) -> None:
        target = f"/v1/kv/{self.cluster.key_in(self._shard, 'backlog')}"
        slow_apply.slow_down(self.cluster.processes[self.sick], SLOW_BYTES_PER_S, self._shard)
        for _ in range(60):
            await self._ask(self.others[0], "PUT", target, bytes(SLOW_BYTES_PER_S))
        await self.world.sleep(2.0)
        leader = self.cluster.leader_of(self._shard)
        self.excused.add(leader.name)
        if stops := self._draw("stops", True, False):
            leader.node.health.is_leaving = True
            leader.node.transfers.hand_over()
            await self.world.sleep(HAND_OVER_S)
        self.cluster.kill(leader.name, power_loss=False)
        await self.world.sleep(0.01)
        began, via = self.world.now, next(name for name in self.others if name != leader.name)
        response = await self._ask(via, "PUT", target)
        if response.status != 200 or self.world.now - began > (USUAL_PUT_S if stops else FAILOVER_S):
            self.failures.append(f"writes wait for the backlog of {self.sick}")
        self.cluster.start(leader.name)

    def end(self) -> None:
        slow_apply.recover(self.cluster.processes[self.sick])


FAULTS: dict[str, type[Lasting]] = {
    "healthy": Healthy,
    "thin_link": ThinLink,
    "broken_pair": BrokenPair,
    "small_frames": SmallFrames,
    "silent_connections": SilentConnections,
    "slow_disk": SlowDisk,
    "far_node": FarNode,
    "flapping_node": FlappingNode,
    "hung_node": HungNode,
    "rolling_restart": RollingRestart,
    "all_disks_slow": AllDisksSlow,
    "hiccup": Hiccup,
    "hung_disk": HungDisk,
    "cut_off_node": CutOffNode,
    "lagging_node": LaggingNode,
    "slow_apply": SlowApply,
}


def is_ready(cluster: SimCluster, name: NodeId) -> bool:
    """Whether `/readyz` would answer 200."""
    process = cluster.processes.get(name)
    if process is None or process.is_hung:
        return False
    return all(check.is_ok for check in process.node.health.readiness())
