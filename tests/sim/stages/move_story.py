"""A simulated cluster in which a replica moves: the fixture of the move tests."""

from collections.abc import Sequence
from typing import Final

from kvstore.base.runtime.promises import spawn
from kvstore.node.meta.cluster_map import DesiredPlacement, encode, placement_key
from kvstore.node.node import Node
from kvstore.types import NodeId, ShardId, node_of
from tests.sim.stages.rebuild_story import SHARD, Story

AGAIN_S: Final = 1.0


class MoveStory(Story):
    """Four nodes and one shard. One of the shard's three replicas is to move to the fourth node."""

    def __init__(
        self, seed: int = 1, nodes: int = 4, *, does_victim_lead: bool = False, replication: int = 3
    ) -> None:
        super().__init__(seed, nodes=nodes, replication=replication)
        self.desired: tuple[NodeId, ...] = ()
        names = self.cluster.config.node_ids()
        self.start_nodes = sorted(node for node in names if self.hosted(node) is not None)
        self.target = next(node for node in names if node not in self.start_nodes)
        leader = self.leader()
        assert leader is not None
        self.victim = next(node for node in self.start_nodes if (node == leader.name) == does_victim_lead)
        self.goal = [*(node for node in self.start_nodes if node != self.victim), self.target]

    def set_placement(self, nodes: Sequence[NodeId]) -> None:
        """Write a desired placement into the meta shard, retrying until all nodes have it."""
        self.desired = tuple(nodes)
        self._write_placement()

    def _write_placement(self) -> None:
        wanted, processes = DesiredPlacement(self.desired), list(self.cluster.processes.values())
        if any(process.node.cluster_map.desired_placements.get(SHARD) != wanted for process in processes):
            processes[0].runtime.call_soon(self._put_placement, processes[0].node, wanted)
            self.world.after(AGAIN_S, self._write_placement)

    def _put_placement(self, node: Node, wanted: DesiredPlacement) -> None:
        if wanted.nodes == self.desired:
            deadline = node.runtime.now() + AGAIN_S
            spawn(node.control.records.replace(placement_key(SHARD), lambda held: encode(wanted), deadline))

    # ---- looking inside

    def is_proposed(self) -> bool:
        return f"{self.target}/" in self.proposed()

    def is_notified(self) -> bool:
        process = self.cluster.processes.get(self.target)
        return process is not None and process.node.replicas.quarantine.newest(SHARD) > 0

    def match_of_target(self) -> int:
        leader = self.leader()
        progress = {} if leader is None else leader.node.host.replicas[SHARD].core.progress
        return max((each.match for name, each in progress.items() if node_of(name) == self.target), default=0)

    def voters(self) -> list[NodeId]:
        return sorted(map(node_of, self.configuration().voters))

    def is_settled(self) -> bool:
        configuration = self.configuration()
        return not configuration.is_joint and not configuration.learners

    def has_swapped(self) -> bool:
        return self.is_settled() and self.voters() == sorted(self.desired)

    def hosts(self, shard: ShardId = SHARD) -> list[NodeId]:
        processes = self.cluster.processes.items()
        return sorted(name for name, process in processes if shard in process.node.host.replicas)

    def alive(self) -> list[NodeId]:
        """The desired nodes that are running."""
        return sorted(node for node in self.desired if node in self.cluster.processes)

    def is_over(self) -> bool:
        return self.has_swapped() and self.hosts() == self.alive()

    def check_complete(self) -> None:
        """Check that the shard has equal replicas on its desired nodes and no remains elsewhere."""
        self.until(self.is_over)
        self.run(3.0)
        assert self.is_over()
        states = self.cluster.state_hashes()[SHARD]
        assert sorted(states) == self.alive()
        assert len(set(states.values())) == 1, states
        for name, process in self.cluster.processes.items():
            assert process.node.host.damaged == {}
            of_shard = [tablet for tablet in self.tablets(name) if tablet.startswith(f"{SHARD}-")]
            assert len(of_shard) <= (name in self.desired), f"{name} has {of_shard}"
