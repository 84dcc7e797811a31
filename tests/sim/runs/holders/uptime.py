"""When each shard could take a renewal, by the simulator's own view of processes, links, disks and leaders.

A shard is *down* without a running leader that reaches a majority. It is *doubtful* if it is down, or if
writes may have to wait: for a disk, a transfer or a split. The store must make up for the time that is down,
and may make up for the time that is doubtful. So the time that counts against a hold lies between two bounds.
"""

from itertools import groupby
from typing import NamedTuple

from kvstore.placement.hashing import ShardMap
from kvstore.raft.quorum import majority
from kvstore.types import NodeId, ShardId, node_of
from tests.sim.checks.pace import DRIFT_MAX
from tests.sim.world.cluster import Process, SimCluster
from tests.sim.world.threads import sleep

UP, DOUBTFUL, DOWN, OFF = range(4)
"""A shard is `OFF` if none of its replicas runs. It also is for one look if a leader reaches only nodes that
have restarted since it last served, because these know only the time that they had saved."""
LOOK_S = 0.05
SLOW_SYNC_S = 0.1
UNNOTICED_S = 0.8 + LOOK_S
"""Of each outage, this much may count against the holds, as the manual says: three heartbeats until a leader
misses its quorum, and one for which its successor assumes that it served."""
EDGES_S = 0.3
"""To the nodes an outage looks this much longer, because it lies between two heartbeats."""
QUEUE_EDGES_S = EDGES_S + 1.0
"""In a shard that has only queues."""
RESTART_S = 10.0
"""The clock of a shard that was off may be this far behind."""


class Look(NamedTuple):
    at: float
    shard_map: ShardMap
    states: dict[ShardId, int]


class Uptime:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self._world = cluster, cluster.world
        self._looks: list[Look] = []
        self._terms: dict[ShardId, int] = {}
        self._served_by: dict[ShardId, list[Process]] = {}
        self._states: dict[bytes, list[int]] = {}
        """For each key that was asked for, the state of its shard at each look."""
        self._look()

    def served_s(self, key: bytes, since: float, edges_s: float = EDGES_S) -> float:
        """For how long the key's shard has certainly served."""
        return self._world.now - since - sum(each + edges_s for each in self._spells_s(key, since, DOUBTFUL))

    def counted_s_min(self, key: bytes, since: float, edges_s: float = EDGES_S) -> float:
        """The least time that has counted against a hold in the key's shard."""
        restart_count = len(self._spells_s(key, since, OFF))
        drift_s = (self._world.now - since) * DRIFT_MAX
        return self.served_s(key, since, edges_s) - restart_count * RESTART_S - drift_s

    def clock_s_min(self, key: bytes, since: float) -> float:
        """The least time by which the clock of the key's shard has advanced. It runs through outages."""
        stopped_s = sum(each + RESTART_S for each in self._spells_s(key, since, OFF))
        return (self._world.now - since) * (1 - DRIFT_MAX) - stopped_s

    def counted_s_max(self, key: bytes, since: float) -> float:
        made_up_s = sum(max(0.0, each - UNNOTICED_S) for each in self._spells_s(key, since, DOWN))
        return (self._world.now - since - made_up_s) * (1 + DRIFT_MAX)

    def wait(self, key: bytes, since: float, seconds: float, edges_s: float = EDGES_S) -> None:
        """Returns when `seconds` have certainly counted."""
        while (left_s := seconds - self.counted_s_min(key, since, edges_s)) > 0:
            sleep(left_s + LOOK_S)

    def _spells_s(self, key: bytes, since: float, state_min: int) -> list[float]:
        states = self._states.setdefault(key, [])
        states += (each.states[each.shard_map.shard_of(key)] for each in self._looks[len(states) :])
        first = max(0, int((since - self._looks[0].at) / LOOK_S))
        spells = groupby(states[first:], lambda state: state >= state_min)
        return [len(list(looks)) * LOOK_S for is_bad, looks in spells if is_bad]

    def _look(self) -> None:
        shard_map = self._cluster.shard_map
        states = {shard: self._state_of(shard) for shard in shard_map.shards}
        if self._looks and states != self._looks[-1].states:
            names = {shard: ("up", "doubtful", "down", "off")[state] for shard, state in states.items()}
            self._world.note(f"shards: {names}")
        self._looks.append(Look(self._world.now, shard_map, states))
        self._world.after(LOOK_S, self._look)

    def _state_of(self, shard: ShardId) -> int:
        if (leader := self._cluster.leader_of(shard)) is None:
            own = {shard, self._cluster.shard_map.parent_of(shard)}
            hosts = (each.node.host for each in self._cluster.processes.values())
            if replicas := [host.replicas[each] for host in hosts for each in own & host.replicas.keys()]:
                terms = (each.core.log.last_term for each in replicas if each.shard == shard)
                return DOUBTFUL if self._is_new(shard, max(terms, default=0)) else DOWN
            self._served_by.pop(shard, None)
            return OFF
        replica = leader.node.host.replicas[shard]
        core, cut = replica.core, self._cluster.network.cut
        voters = [*map(node_of, core.configuration.voters)]
        reached = [each for each in voters if self._runs(each) and (leader.name, each) not in cut]
        is_new = self._is_new(shard, core.term)
        if not self._runs(leader.name) or len(reached) < majority(len(voters)):
            return DOUBTFUL if is_new else DOWN
        serving = [self._cluster.processes[each] for each in reached]
        before, self._served_by[shard] = self._served_by.get(shard, serving), serving
        if not any(each in before for each in serving):
            return OFF
        if not self._writes(leader.name) or sum(map(self._writes, reached)) < majority(len(voters)):
            return DOUBTFUL
        is_changing = not core.has_committed_in_term or core.transfer_target or replica.machine.seal
        return DOUBTFUL if is_changing else UP

    def _is_new(self, shard: ShardId, term: int) -> bool:
        """A leader that was elected and lost between two looks has ended one outage, and begun another."""
        known = self._terms.get(shard, 0)
        self._terms[shard] = max(known, term)
        return term > known

    def _runs(self, name: NodeId) -> bool:
        """A loop that waits for its disk still runs."""
        if (process := self._cluster.processes.get(name)) is None:
            return False
        return process.runtime.paused_until <= max(self._world.now, process.runtime.busy_until)

    def _writes(self, name: NodeId) -> bool:
        disk = self._cluster.machines[name].disk
        return disk.hung_until <= self._world.now and disk.high < SLOW_SYNC_S
