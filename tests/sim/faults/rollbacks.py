"""Sets one machine at a time back to an older copy of its disk, where that is most likely to lose a write.

A minority of the machines is away while the victim acknowledges writes with the rest. Then those lose power,
and the victim's copy starts together with the minority. The rest returns later, or first only for a moment.

The copy is either old and put back in place, so that only the peers' marks show it. Or it is so young that
no mark shows it, and consists of new files; it may predate a move. Or it has an operator's word that the node
has used since. The history that no node can recognise, an image in place from the time at which a peer
failed, is left out (decision 20 in docs/decisions).

If the copy stops, an operator brings the newest disk back, or vouches for the copy in a healthy cluster. The
operator also has the replicas rebuilt that the copy lacks.
"""

from collections.abc import Callable, Generator, Iterator
from random import Random
from typing import TYPE_CHECKING

from kvstore.node.rollback import vouched
from kvstore.node.rollback.rejoining import PATIENCE_S
from kvstore.types import NodeId, ShardId, machine_of, node_of
from tests.sim.world.disk_images import Image, is_refused, nodes_of

if TYPE_CHECKING:
    from tests.sim.runs.scenario import Scenario

type Steps = Iterator[float]
"""Yields the time to wait before each further step."""
LOOK_S = 0.05
AGE_S = 4.0
"""After so long in a healthy cluster, every peer has logged a mark that shows an image to be old."""
SWAP_S = 8.0
UNREST_S = 15.0
END_S = 90.0


class Rollbacks:
    """`stop` ends all processes of a machine by a power cut. The scenario must start none that is `held`."""

    def __init__(self, scenario: Scenario, stop: Callable[[NodeId], None]) -> None:
        self._scenario, self._stop = scenario, stop
        self._cluster, self._world, self._faults = scenario.cluster, scenario.world, scenario.faults
        self._rng = Random(f"{scenario.seed}/rollbacks")
        self.held: set[NodeId] = set()
        self.is_busy = False
        """Whether a disk is set back, or about to be. No other disk may lose data meanwhile."""
        self._weights = self._faults.weights

    def begin(self) -> None:
        self._weights = self._faults.weights
        self._step(self._run(self._world.now + self._scenario.fault_s))

    def finish(self) -> None:
        self._world.run_while(lambda: self.is_busy, END_S, LOOK_S)
        if copying_s := self._copying_s():
            self._world.run_while(lambda: self.is_busy, copying_s + UNREST_S, LOOK_S)
        if self.is_busy:
            self._scenario.failures.append("the cluster does not get over a rollback")

    def _copying_s(self) -> float:
        """How long one sender needs for the rest of the snapshots that are being fetched. Some seeds limit it
        to 100 kB/s. This time is granted once, so a fetch that keeps beginning anew still fails."""
        nodes = [process.node for process in self._cluster.processes.values()]
        fetches = (each for node in nodes for each in node.replicas.snapshots.receiver.under_way())
        left_bytes = sum(each.total_bytes - each.copied_bytes for each in fetches)
        return left_bytes / self._cluster.config.snapshot.bytes_per_s

    def _step(self, steps: Steps) -> None:
        if (wait_s := next(steps, None)) is not None:
            self._world.after(wait_s, self._step, steps)

    def _run(self, until: float) -> Steps:
        while True:
            yield self._rng.uniform(0.5, 4.0)
            if self._world.now > until or len(self._machines()) < 3:
                return
            self.is_busy = True
            yield from self._calm()
            yield from self._roll_back()
            self._faults.weights = self._weights
            self.is_busy = False

    def _roll_back(self) -> Steps:
        rng, cluster = self._rng, self._cluster
        victim, *others = rng.sample(self._machines(), len(self._machines()))
        away, rest = others[: len(others) // 2], others[len(others) // 2 :]
        is_young = rng.random() < 0.6
        if rng.random() < 0.2:
            image = yield from self._image_with_a_word(victim, away)
        elif is_young and "move" in self._weights and rng.random() < 0.6:
            yield from self._until(self._is_about_to_swap, SWAP_S)
            self._take_down(away)
            image = Image(cluster, victim)
        elif is_young:
            self._take_down(away)
            yield from self._until(cluster.has_all_leaders, rng.choice((0.0, 4.0, 4.0)))
            image = Image(cluster, victim)
        else:
            image = Image(cluster, victim)
            yield from self._until(self._is_disturbed, AGE_S)
            is_young = self._is_disturbed()
            self._take_down(away)
        self._cluster.hurry(0.3)
        yield rng.uniform(0.2, 0.9) if is_young else rng.uniform(0.5, 3.0)
        if victim not in cluster.machines:
            self._bring_up(away)
            return
        self._take_down([victim, *rest])
        newest = Image(cluster, victim)
        self._put_back(victim, image, as_new_files=is_young)
        self._bring_up([victim, *away])
        if rng.random() < 0.5:
            self._bring_up(rest)
            yield rng.uniform(0.3, 0.9)
            self._take_down(rest)
        yield rng.uniform(2.0, 4.0)
        self._bring_up(rest)
        yield 1.0
        yield from self._mend(victim, newest)
        while self._refused():  # The peer that knows better has returned late.
            yield from self._mend(victim, newest)

    def _image_with_a_word(self, victim: NodeId, away: list[NodeId]) -> Generator[float, None, Image]:
        """The operator vouches for the newest disk: while the node is stopped, and again while it waits."""
        self._note("newest disk vouched for", victim)
        self._take_down([victim, *away])
        nodes = nodes_of(self._cluster, victim)
        self._vouch(nodes)
        image = Image(self._cluster, victim)
        self._bring_up([victim])
        yield 1.0
        self._vouch(nodes)
        if self._rng.random() < 0.5:
            image = Image(self._cluster, victim)
        yield from self._until(self._cluster.has_all_leaders, 4.0)
        return image

    def _vouch(self, nodes: list[NodeId]) -> None:
        for machine in filter(None, map(self._cluster.machines.get, nodes)):
            machine.files.heal()
            machine.files.on_step = machine.files.capacity_bytes = None
            vouched.give(machine.files, machine.data)

    def _mend(self, victim: NodeId, newest: Image) -> Steps:
        while refused := self._refused():
            if self._rng.random() < 0.5 and self._others_serve(victim):
                self._note("older copy vouched for", victim)
                self._vouch(refused)
                yield 1.0 + PATIENCE_S
            elif self._rng.random() < 0.3:
                self._take_down([victim])
                self._put_back(victim, newest, as_new_files=True)
                self._bring_up([victim])
            yield 1.0
        yield from self._calm()

    def _put_back(self, victim: NodeId, image: Image, *, as_new_files: bool) -> None:
        self._note("disk copied back" if as_new_files else "disk rolled back", victim)
        image.put_back(as_new_files=as_new_files)
        if self._scenario.durability is not None and self._scenario.invariants is not None:
            self._scenario.invariants.membership.excuse(victim)
            self._scenario.durability.excuse(victim)

    def _calm(self) -> Steps:
        """End the other faults, and wait until all is well or a copy is refused. Transfers and moves go on
        for `UNREST_S`: a snapshot begins anew with each leader."""
        kept = {kind: weight for kind, weight in self._weights.items() if kind in ("transfer", "move")}
        self._faults.weights = kept or {"transfer": 1}
        self._faults._calm()
        lacking, until = set(), self._world.now + UNREST_S
        while (not self._is_healthy() or self._lacking()) and not self._refused():
            if self._world.now > until:
                self._faults.weights = {}
            for process in self._cluster.processes.values():
                for shard in process.node.host.damaged:
                    self._faults._ask_rebuild(shard, process.name)
            for shard, node in sorted(lacking & (lacking := self._lacking())):
                self._faults._ask_rebuild(shard, node)
            yield 1.0

    def _refused(self) -> list[NodeId]:
        return [node for node in sorted(self._cluster.machines) if is_refused(self._cluster, node)]

    def _lacking(self) -> set[tuple[ShardId, NodeId]]:
        """The voters that their nodes do not have. An older copy may have forgotten their creation."""
        processes = self._cluster.processes
        leaders = (each for process in processes.values() for each in process.replicas() if each.led_term)
        voters = {
            (each.shard, node_of(voter)) for each in leaders for voter in each.core.configuration.voters
        }
        living = {(shard, node) for shard, node in voters if shard in self._cluster.shard_map.shards}
        return {
            (at, node)
            for at, node in living
            if node in processes and at not in processes[node].node.host.replicas
        }

    def _is_about_to_swap(self) -> bool:
        """Whether the learner of a move has caught up, and so replaces a voter soon."""
        cores = (each.core for process in self._cluster.processes.values() for each in process.replicas())
        return any(
            peer.match and peer.replica in core.configuration.learners
            for core in cores
            for peer in core.peers
        )

    def _is_disturbed(self) -> bool:
        """Whether some node may not hear another, or not log what it hears."""
        cluster, now = self._cluster, self._world.now
        return (
            cluster.processes.keys() != cluster.machines.keys()
            or bool(cluster.network.cut or cluster.network.delays)
            or any(each.runtime.paused_until > now for each in cluster.processes.values())
            or any(each.disk.hung_until > now for each in cluster.machines.values())
        )

    def _is_healthy(self) -> bool:
        cluster = self._cluster
        nodes = [process.node for process in cluster.processes.values()]
        return (
            cluster.processes.keys() == cluster.machines.keys()
            and all(node.health.is_ready_itself() and not node.host.damaged for node in nodes)
            and not any(each.core.is_below_floor for node in nodes for each in node.host.replicas.values())
            and cluster.has_all_leaders()
        )

    def _others_serve(self, victim: NodeId) -> bool:
        cluster = self._cluster
        down = {machine_of(node) for node in cluster.machines.keys() - cluster.processes.keys()}
        return down <= {victim} and cluster.has_all_leaders()

    def _until(self, is_done: Callable[[], bool], limit_s: float) -> Steps:
        until = self._world.now + limit_s
        while not is_done() and self._world.now < until:
            yield LOOK_S

    def _take_down(self, machines: list[NodeId]) -> None:
        self.held.update(machines)
        for machine in machines:
            self._stop(machine)

    def _bring_up(self, machines: list[NodeId]) -> None:
        self.held.difference_update(machines)
        for machine in machines:
            self._faults.start(machine)

    def _machines(self) -> list[NodeId]:
        return sorted({*map(machine_of, self._cluster.machines)})

    def _note(self, what: str, victim: NodeId) -> None:
        self._faults.count(what)
        self._world.note(f"{what}: {victim}")
