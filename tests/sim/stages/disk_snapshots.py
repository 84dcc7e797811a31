"""Sets a node back to a snapshot of its disk."""

from collections.abc import Callable
from copy import deepcopy

from kvstore.types import NodeId
from tests.sim.stages.script import N1, Script


def snapshot(script: Script, name: NodeId = N1) -> Callable[[], None]:
    """Copies the disk of the running node. The result sets the node back."""
    files = script.cluster.machines[name].files
    saved = deepcopy(files._directories)

    def set_back() -> None:
        script.kill(name)
        files._directories = saved
        script.start(name)

    return set_back
