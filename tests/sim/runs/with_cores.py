"""Machines change their numbers of cores under load, while single nodes die and machines lose power.

    python -m tests.sim --cores --seeds 1-20

The last machine also loses the directories of cores, and if it is the fourth, it is drained, removed or lost.
In a third of the seeds, whole machines are set back to older disks instead (`faults/rollbacks.py`).
The verdict is that of any other seed (`scenario.py`), and every machine must end with a node on each core.

The nodes of a machine share a disk (`world/shared_disk.py`), and `world/supervisor.py` replaces the
supervisor. Shared ports are not simulated.
"""

import re
from random import Random
from typing import Any
from urllib.parse import quote

from kvstore.base.http.messages import Response
from kvstore.node.boot.identity import Removed
from kvstore.node.features import SUPPORTED
from kvstore.types import NodeId, machine_of
from tests.sim.checks.at_rest import unrest
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage, gather
from tests.sim.faults.rollbacks import Rollbacks
from tests.sim.runs.cluster_changes import ClusterChanges
from tests.sim.runs.growth import quick
from tests.sim.runs.scenario import CHANGES_S, Scenario
from tests.sim.stages.script import STOP_S
from tests.sim.world.cluster import Process, SimCluster
from tests.sim.world.supervisor import Supervisor

FAULTS = ("kill", "kill", "power_loss", "pause", "pair_cut", "bad_network", "slow_disk", "disk_full")
CLIENTS = ("registers", "groups", "transactions")
GAP_S = (1.0, 4.0)
CHANGE_GAP_S = (1.0, 7.0)
AGAIN_S = 2.0
THINK_S = 0.6


class Cluster(SimCluster):
    def node_ids(self) -> tuple[NodeId, ...]:
        return tuple(sorted(self.machines))


class WithCores(Scenario):
    def __init__(self, seed: int, *, rolls_back: bool | None = None, **how: Any) -> None:
        """Without `rolls_back`, the seed decides whether disks are set back or cores change."""
        super().__init__(seed, **how)
        self.aim = self.aim._replace(faults=FAULTS if self.aim.faults is None else self.aim.faults)
        self.faults.keep_to(self.aim.faults)
        self.faults.gap_s = GAP_S
        self.newcomer.is_on = self.upgrade.is_on = False
        self._machines: dict[NodeId, Supervisor] = {}
        for name, machine in self.cluster.machines.items():
            machine.supported = SUPPORTED
            self._last = self._machines[name] = Supervisor(self.cluster, name, super()._start)
            self._last.count = self.rng.randint(1, 3)
        self._orders: list[tuple[str, str]] = []
        """The operator's requests, of which the first is repeated until it is accepted."""
        self._rollbacks = Rollbacks(self, self._cut_power)
        is_drawn = self.aim.faults == FAULTS and Random(f"{seed}/rolls back").random() < 1 / 3
        self._rolls_back = is_drawn if rolls_back is None else rolls_back

    def _make_cluster(self) -> SimCluster:
        count = self.aim.nodes or self.rng.choice((1, 3, 3, 4, 4))
        cluster = Cluster(self.world, count, self.rng.choice((2, 4)), min(count, 3))
        cluster.config, cluster.think_s = quick(cluster.config), THINK_S
        return cluster

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return gather(stage, CLIENTS if self.aim.clients is None else self.aim.clients)

    def _make_changes(self, rng: Random) -> ClusterChanges:
        return ClusterChanges(self.faults, rng, {"shards": [2 * self.cluster.shard_map.count]})

    def _start(self, name: NodeId) -> None:
        # Not at once, because the caller may be iterating over the nodes, which a supervisor changes.
        self.world.after(0.0, self._start_machine, machine_of(name))

    def _start_machine(self, name: NodeId) -> None:
        if name not in self._rollbacks.held:
            self._machines[name].start()

    def _cut_power(self, name: NodeId) -> None:
        self._machines[name].files.crash(self.rng)

    def _on_exit(self, process: Process, error: BaseException) -> None:
        if isinstance(error, Removed):
            self.world.after(STOP_S, self._kill, process.name)
        else:
            super()._on_exit(process, error)

    def _kill(self, name: NodeId) -> None:
        if name in self.cluster.processes:
            self.cluster.kill(name, power_loss=False)

    # ---- changes ---------------------------------------------------------------------------------

    def _run_with_faults(self) -> None:
        if self._rolls_back:
            self._rollbacks.begin()
            super()._run_with_faults()
            self._rollbacks.finish()
            return
        self._change()
        self._send_orders()
        if len(self._machines) > 3:
            self.world.after(self.rng.uniform(0, self.fault_s), self._retire_last)
        super()._run_with_faults()

    def _change(self) -> None:
        if self.faults.is_healing:
            return
        self.world.after(self.rng.uniform(*CHANGE_GAP_S), self._change)
        extras = self._last.nodes()[1:]
        if len(self._machines) > 1 and extras and self.rng.random() < 0.3:
            self._spoil(self.rng.choice(extras))
            return
        machine = self.rng.choice([each for each in self._machines.values() if not each.is_gone])
        machine.restart(self.rng.choice([count for count in (1, 2, 3, 4) if count != machine.count]))
        self._note("cores changed", f"{machine.name} to {machine.count}")
        if machine.name in self.cluster.processes and self.rng.random() < 0.5:
            self.faults._die_at_step(machine.name, self.rng.randrange(40), "/cores")

    def _spoil(self, node: NodeId) -> None:
        if node not in self.cluster.processes:
            return
        self._kill(node)
        if self.rng.random() < 0.5:
            self._note("core lost", node)
            self._last.files.remove_tree(self.cluster.machines[node].data)
        else:
            self._note("core damaged", node)
            self._last.files.flip(f"{self.cluster.machines[node].data}/identity", 20)
            self._give_up(node)

    def _give_up(self, node: str) -> None:
        self._orders.append(("DELETE", f"/v1/nodes/{quote(node)}?dead=1"))

    def _follow_advice(self) -> None:
        """Beside a damaged directory, a lost one needs the operator too: the main node cannot tell which of
        the two nodes the damaged one belongs to."""
        main = self.cluster.processes.get(self._last.name)
        if main and (advice := re.search(r"node rm --dead (\S+)", main.node.member.extra_nodes.problem)):
            self._give_up(advice[1])

    def _retire_last(self) -> None:
        path, fate = f"/v1/nodes/{self._last.name}", self.rng.choice(("drained", "removed", "lost"))
        self._note(f"machine {fate}", self._last.name)
        if fate == "lost":
            self._last.lose()
        self._orders += {
            "drained": [("POST", f"{path}/drain")] * 3 + [("POST", f"{path}/drain?undo=1")],
            "removed": [("DELETE", path)],
            "lost": [("DELETE", f"{path}?dead=1")],
        }[fate]

    def _send_orders(self) -> None:
        self.world.after(AGAIN_S, self._send_orders)
        if self.faults.is_healing and not self._orders:
            self._follow_advice()
        first = self._orders[:1]

        def answered(response: Response | None) -> None:
            if response is not None and response.status < 300 and self._orders[:1] == first:
                del self._orders[0]

        if first:
            via = self.rng.choice(self.cluster.node_ids())
            self.cluster.request(via, *first[0], {"KV-Timeout": "1500ms"}, b"", answered)

    def _note(self, what: str, detail: str) -> None:
        self.faults.count(what)
        self.world.note(f"{what}: {detail}")

    # ---- the verdict -----------------------------------------------------------------------------

    def _heal(self) -> None:
        self.faults.heal()
        self.world.run_while(lambda: bool(self._unrest()), CHANGES_S, 0.25)
        self.failures += self._unrest()
        if not self.failures:
            super()._heal()

    def _unrest(self) -> list[str]:
        return [
            *(f"{method} {target} is not accepted" for method, target in self._orders),
            *(each for machine in self._machines.values() for each in machine.unrest()),
            *(
                f"{name} knows of removals"
                for name, each in self.cluster.processes.items()
                if each.node.cluster_map.going()
            ),
            *(self.changes.unfinished() if self.changes else ()),
        ] or unrest(self.cluster)
