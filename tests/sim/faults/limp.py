"""One permanent fault, under which every shard must keep serving through the healthy nodes.

The random faults of a run end too soon to show whether the cluster would have recovered by itself. So some
runs end with a lasting fault: a node that cannot receive ("deaf") or send ("mute"), a cut between two nodes,
a hung disk, or a stopped process (pitfalls 21, 22).
"""

from random import Random
from typing import TYPE_CHECKING

from kvstore.base.http.messages import Response
from kvstore.types import NodeId, ShardId
from tests.sim.runs.newcomer import NAME as NEWCOMER
from tests.sim.runs.waits import FETCH_S_MAX

if TYPE_CHECKING:
    from tests.sim.faults.drawn import Faults

MANNERS = ("deaf", "mute", "pair", "hung disk", "stopped")
LIMP_S = 15.0
"""Long enough for a leader to detect the fault and be replaced, and for a request to be answered."""
SETTLE_S = 2.5
"""Delay between the start of the fault and the first request."""
LASTS_S = SETTLE_S + LIMP_S + FETCH_S_MAX
"""The fault must outlast the wait, which is longer while a voter fetches snapshots."""
ASK_AGAIN_S = 1.0


class Limp:
    """Call `begin`, run the world until `is_over` or for `LIMP_S`, then call `end`."""

    def __init__(self, faults: Faults, rng: Random, manners: list[str]) -> None:
        self.faults = faults
        self.cluster = faults.cluster
        self.world = faults.world
        self.rng = rng
        self.manner = rng.choice(manners)
        self.lame = self._choose_node()
        self._keys = {self.cluster.shard_of(key): key for key in (f"limp-{number}" for number in range(200))}
        self.waiting = set(self._keys)
        """Shards that have not yet served a write under the fault."""

    def _choose_node(self) -> NodeId:
        """Choose the faulty node, usually a leader."""
        shard = self.rng.choice(self.cluster.shard_map.shards)
        leader = self.cluster.leader_of(shard)
        if leader is not None and self.rng.random() < 0.75:
            return leader.name
        return self.rng.choice(self.cluster.node_ids())

    def begin(self) -> None:
        # Include the node that may join, or a mute leader could keep its majority through it.
        network, others = (
            self.cluster.network,
            sorted({*self.cluster.node_ids(), NEWCOMER} - {self.lame}),
        )
        # A new set, because timers of earlier faults still remove their links from the old one.
        network.cut = set(network.cut)
        if self.manner == "deaf":
            network.cut |= {(other, self.lame) for other in others}
        elif self.manner == "mute":
            network.cut |= {(self.lame, other) for other in others}
        elif self.manner == "pair":
            other = self.rng.choice([name for name in others if name in self.cluster.machines])
            network.cut |= {(self.lame, other), (other, self.lame)}
        elif self.manner == "hung disk":
            self.cluster.machines[self.lame].disk.hung_until = self.world.now + LASTS_S
            self.cluster.machines[self.lame].disk.hung_thread = "wal"
        elif self.lame in self.cluster.processes:
            self.cluster.processes[self.lame].runtime.paused_until = self.world.now + LASTS_S
        self.faults.fired[f"limp: {self.manner}"] = 1
        self.world.note(f"limp: {self.manner} {self.lame}")
        self.world.after(SETTLE_S, self._ask)

    def _ask(self) -> None:
        if not self.waiting:
            return
        for shard in sorted(self.waiting):
            healthy = [name for name in self.cluster.node_ids() if name != self.lame]
            self._put(shard, self.rng.choice(healthy))
        self.world.after(ASK_AGAIN_S, self._ask)

    def _put(self, shard: ShardId, name: NodeId) -> None:
        def done(response: Response | None) -> None:
            if response is not None and response.status in (200, 201):
                self.waiting.discard(shard)

        headers = {"KV-Timeout": "5s"}
        self.cluster.request(name, "PUT", f"/v1/kv/{self._keys[shard]}", headers, b"1", done)

    def end(self) -> None:
        """Kill a node with a hung disk or a stopped process: only a restart clears its pending work."""
        if self.manner in ("hung disk", "stopped") and self.lame in self.cluster.processes:
            self.cluster.kill(self.lame, power_loss=False)

    def is_over(self) -> bool:
        return not self.waiting

    def failure(self) -> str | None:
        if not self.waiting:
            return None
        return (
            f"no progress in shards {sorted(self.waiting)} while one fault lasts: {self.manner} {self.lame}"
        )
