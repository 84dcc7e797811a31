"""An operator that adds and removes nodes. It only repeats each command until it is accepted."""

from random import Random

from kvstore.base.http.messages import Response
from kvstore.node.boot.identity import Removed
from kvstore.types import NodeId
from tests.sim.runs.newcomer import was_removed
from tests.sim.stages.script import STOP_S, Script
from tests.sim.world.cluster import Process

AGAIN_S = 4.0


class Operator:
    """Also takes the machines of removed nodes out of the simulated cluster."""

    def __init__(self, script: Script, rng: Random) -> None:
        self._script = script
        self._cluster, self._world = script.cluster, script.world
        self._rng = rng
        self._lost: set[NodeId] = set()
        self._on_exit = self._cluster.on_exit
        self._cluster.on_exit = self._exited

    def _exited(self, process: Process, error: BaseException) -> None:
        self._on_exit(process, error)
        if isinstance(error, Removed):
            self._world.after(STOP_S, self._cluster.machines.pop, process.name, None)

    # ---- commands --------------------------------------------------------------------------------

    def join(self, node: NodeId) -> None:
        """`kvstored --join`, through any member."""
        if node not in self._cluster.machines and node not in self._lost:
            self._world.after(AGAIN_S, self.join, node)
            if self._cluster.processes:
                self._cluster.join(node, self._someone(), lambda status: None)

    def remove(self, node: NodeId, *, is_dead: bool = False) -> None:
        """`kvctl node rm`, through any member."""
        accepted: list[int] = []

        def answered(response: Response | None) -> None:
            # A 404 means that the node never joined.
            if response is not None and (response.status < 300 or response.status == 404):
                accepted.append(response.status)

        def ask() -> None:
            if not accepted:
                self._world.after(AGAIN_S, ask)
                if self._cluster.processes:
                    target = f"/v1/nodes/{node}" + "?dead=1" * is_dead
                    headers = {"KV-Timeout": f"{int(AGAIN_S * 1000)}ms"}
                    self._cluster.request(self._someone(), "DELETE", target, headers, b"", answered)

        ask()

    def _someone(self) -> NodeId:
        return self._rng.choice(sorted(self._cluster.processes))

    # ---- machines --------------------------------------------------------------------------------

    def start(self, node: NodeId) -> None:
        """Restart a node, unless it has been removed meanwhile."""
        if node in self._cluster.machines and node not in self._cluster.processes:
            refusal = self._script.try_to_start(node)
            if refusal is not None and was_removed(refusal):
                self._cluster.machines.pop(node)
            elif refusal is not None:
                raise refusal

    def cut_power(self, node: NodeId) -> None:
        """Cut the power of a node that is running or joining."""
        if node in self._cluster.joining:
            # A new life makes the machine ignore the answer to its join request.
            self._cluster.joining[node].lives += 1
        elif node in self._cluster.processes:
            self._script.cut_power(node)

    def lose(self, node: NodeId) -> None:
        """Lose a node and its disk permanently, and remove it as dead."""
        self.cut_power(node)
        self._lost.add(node)
        self._cluster.joining.pop(node, None)
        self._cluster.machines.pop(node, None)
        self.remove(node, is_dead=True)
