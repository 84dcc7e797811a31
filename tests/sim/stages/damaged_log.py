"""A node that comes back with a damaged log."""

from random import Random

from kvstore.types import NodeId
from tests.sim.faults.rot import rot_place
from tests.sim.stages.script import Script


def damage(script: Script, name: NodeId) -> None:
    """Restart a node with a flipped bit in its log."""
    script.kill(name)
    files = script.cluster.machines[name].files
    place = rot_place(files, Random(1))
    assert place is not None
    files.flip(*place)
    script.restart(name)
    script.run_until(lambda: bool(script.process(name).node.host.damaged), 5.0, "it has noticed")
