"""Checks that keys expire on time in idle shards, at the end of a run.

A key with a TTL is written to each shard, and then leadership is transferred repeatedly. No other write
advances the shard clocks, and yet no change of leader may lengthen or shorten a key's life (pitfalls 4, 42).
"""

from random import Random
from typing import TYPE_CHECKING

from kvstore.base.http.messages import Response
from kvstore.node.features import SUPPORTED
from kvstore.store.kv.queries import Get
from kvstore.types import ShardId, node_of

if TYPE_CHECKING:
    from tests.sim.faults.drawn import Faults

TTL_S = 5
EARLY_S = 0.9 * TTL_S
"""The keys must still exist at this time: clock rates differ by less than 10 %."""
TURNS_S = (1.2, 2.2, 3.2, 4.2, 5.2, 6.2, 7.2)
"""The times of the leadership transfers. If each leader restarted the TTL, the key would outlive the run."""


class Idle:
    """Call `begin` after the clients have stopped. `check` reports keys that expired too early or late."""

    def __init__(self, faults: Faults, rng: Random) -> None:
        self.cluster = faults.cluster
        self.world = faults.world
        self.rng = rng
        self.failures: list[str] = []
        self._keys = {shard: self.cluster.key_in(shard, "idle-") for shard in self.cluster.shard_map.shards}
        self._kept: set[ShardId] = set()
        self._to_upgrade = [
            name for name, each in self.cluster.machines.items() if each.supported < SUPPORTED
        ]
        self._stopped: set[ShardId] = set()
        """The shards of which the upgrade has stopped every replica. Their clocks stood still, so their keys
        may end late."""

    def begin(self) -> None:
        for shard, key in self._keys.items():
            self._put(shard, key)
        for delay_s in TURNS_S:
            self.world.after(delay_s, self._turn)
        self.world.after(EARLY_S, self._look_early)

    def _put(self, shard: ShardId, key: str) -> None:
        def done(response: Response | None) -> None:
            if response is not None and response.status in (200, 201):
                self._kept.add(shard)

        name = self.rng.choice(self.cluster.node_ids())
        self.cluster.request(name, "PUT", f"/v1/kv/{key}?ttl={TTL_S}s", {"KV-Timeout": "1s"}, b"1", done)

    def _turn(self) -> None:
        self._note_stopped_shards()
        for shard in self._keys:
            leader = self.cluster.leader_of(shard)
            if leader is not None:
                core = leader.node.host.replicas[shard].core
                successors = [node_of(voter) for voter in core.configuration.voters if voter != core.me]
                if successors:
                    leader.node.transfers.ask(shard, self.rng.choice(successors))

    def _is_there(self, shard: ShardId) -> bool:
        """Whether any replica of the shard still has the key."""
        query = Get(self._keys[shard].encode())
        replicas = (process.node.host.replicas.get(shard) for process in self.cluster.processes.values())
        return any(replica is not None and replica.machine.query(query) is not None for replica in replicas)

    def _note_stopped_shards(self) -> None:
        processes = self.cluster.processes
        if any(name not in processes or not processes[name].node.is_ready for name in self._to_upgrade):
            running = {shard for each in processes.values() for shard in each.node.host.replicas}
            self._stopped |= self._kept - running

    def _has_caught_up(self, shard: ShardId) -> bool:
        """Whether the shard has a leader that has applied the entries of earlier terms."""
        leader = self.cluster.leader_of(shard)
        if leader is None:
            return False
        replica = leader.node.host.replicas[shard]
        return replica.core.has_committed_in_term and replica.machine.applied >= replica.core.commit

    def _look_early(self) -> None:
        self._note_stopped_shards()
        unseen = {shard for shard in self._stopped if not self._has_caught_up(shard)}
        gone = [shard for shard in sorted(self._kept - unseen) if not self._is_there(shard)]
        self.failures += [f"life of a key in idle shard {shard} ended too soon" for shard in gone]

    def check(self) -> list[str]:
        left = [shard for shard in sorted(self._kept - self._stopped) if self._is_there(shard)]
        return self.failures + [f"life of a key in idle shard {shard} did not end in time" for shard in left]
