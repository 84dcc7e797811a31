"""Whether this node is cut off from its peers, judging by their heartbeats and the checks of its links."""

from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.status import Status
from kvstore.node.replication.stuck_leaders import LASTING_CHECKS
from kvstore.types import NodeId, machine_of


class Connectivity:
    def __init__(self, host: Host, router: Router, status: Status) -> None:
        self._host = host
        self._router = router
        self._status = status

    def is_cut_off(self) -> bool:
        """Whether this node is cut off: it reaches less than half of the machines with replicas, or does not
        reach a majority of any shard, or all its links lose data. It cannot tell a partition from the death
        of the other nodes."""
        reached = {self._host.me, *self._status.reached(), *self._host.frames.relays}
        machines = {machine_of(each) for nodes in self._router.desired_nodes.values() for each in nodes}
        is_minority = 2 * len(machines.intersection(map(machine_of, reached))) < len(machines)
        return is_minority or not self._is_majority_of_a_shard(reached) or bool(self.broken_links())

    def reaches_a_majority(self) -> bool:
        """Whether this node and the peers that answer it are the majority of some shard."""
        return self._is_majority_of_a_shard({self._host.me, *self._status.reached()})

    def isolation(self) -> str:
        """Explain how this node is cut off from its peers, or return "". The check uses replies to heartbeats
        instead of Raft's state, because only voters notice that their leader is gone, and this node may have
        only learners or no replicas."""
        replicas, reached = self._host.replicas, set(self._status.reached())
        if replicas:
            led = [each for each in replicas.values() if each.core.leader is not None]
            # If no replica knows a leader, the check `leaders_known` reports that itself.
            is_ok = bool(reached) or not led or any(each.led_term is not None for each in led)
        else:
            is_ok = self._is_majority_of_a_shard(reached | self._host.frames.relays.keys())
        if is_ok:
            return ""
        silent = ", ".join(node for node in self._host.peers if node not in reached)
        if not silent:
            return "this node has no replica in service, and no other node has any"
        return f"no answer from {silent}: check that they run and can reach this node's peer address"

    def broken_links(self) -> str:
        """Return a message if all of this node's links to other machines fail while other nodes' links work,
        or else ""."""
        lanes, mine = self._host.lanes, machine_of(self._host.me)
        lasting = self.lastingly_broken()
        others = {node for node in self._host.peers if machine_of(node) != mine} if lasting else set()
        has_links = any(
            machine_of(other) != machine_of(node)
            for node in lasting
            for other in others.difference(lanes.unlinked_of(node))
        )
        if not has_links or any(map(lanes.is_sound, others)):
            return ""
        return f"the links with {', '.join(sorted(lasting))} lose data: check this machine's network and MTU"

    def lastingly_broken(self) -> list[NodeId]:
        return [node for node, checks in self._host.lanes.broken.items() if checks >= LASTING_CHECKS]

    def _is_majority_of_a_shard(self, reached: set[NodeId]) -> bool:
        return any(2 * len(reached & {*nodes}) > len(nodes) for nodes in self._router.desired_nodes.values())
