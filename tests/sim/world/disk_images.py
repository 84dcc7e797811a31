"""Images of a machine's disk, as a volume snapshot or `cp` makes them."""

from copy import deepcopy

from kvstore.node.boot import refusal
from kvstore.types import NodeId, machine_of
from tests.sim.world.cluster import SimCluster


class Image:
    """The disk of a node's machine at this moment. The node may be running."""

    def __init__(self, cluster: SimCluster, name: NodeId) -> None:
        self._files = cluster.machines[name].files
        self._saved = deepcopy(self._files._directories)

    def put_back(self, *, as_new_files: bool = False) -> None:
        """The machine must be down. Without `as_new_files`, nothing on the disk shows what has happened."""
        directories = self._files._directories
        newest = max(each.generation for each in directories.values())
        directories.clear()
        directories.update(deepcopy(self._saved))
        for each in directories.values() if as_new_files else ():
            each.generation = newest + 1


def nodes_of(cluster: SimCluster, machine: NodeId) -> list[NodeId]:
    return [node for node in sorted(cluster.machines) if machine_of(node) == machine]


def is_refused(cluster: SimCluster, node: NodeId) -> bool:
    machine = cluster.machines[node]
    directory = machine.files._directories.get(machine.data)
    return directory is not None and refusal.FILE in directory.names
