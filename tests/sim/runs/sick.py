"""One lasting fault (`faults/lasting.py`) in a cluster whose balancer is on. Soon after it has begun,
every node that reports ready must serve every kind of operation (`clients/checkup.py`). Ordinary clients run
throughout, and get the verdict of any other seed (`scenario.py`).

    python -m tests.sim --sick --seeds 1-30 [--fault slow_disk]

Each fault sets how soon that is, and what else must hold. The waits, watches and leases of the first
checkup are older than the fault. Healthy nodes must be ready, and the bytes sent are bounded. No backup
runs, because it pauses transactions.
"""

from collections.abc import Iterable
from itertools import count
from random import Random
from typing import Any

from msgspec.structs import replace

from kvstore.base.config.settings import PlacementSettings
from kvstore.base.runtime.promises import Promise, spawn
from kvstore.node.disk.trim import TrimSettings
from kvstore.service.diagnosis.checks import OK
from kvstore.types import NodeId, ShardId
from tests.sim.clients.backup_clients import BackupClient
from tests.sim.clients.caller import Caller
from tests.sim.clients.checkup import Checkup
from tests.sim.clients.crowd import Stage, gather
from tests.sim.faults.lasting import FAULTS, USUAL_PUT_S, Lasting, ThinLink, is_ready
from tests.sim.runs.aim import ANYTHING, Aim
from tests.sim.runs.scenario import SHORT_LOGS, Scenario
from tests.sim.world import doctor
from tests.sim.world.cluster import SimCluster

SETTLE_S = 6.0
"""The balancer has spread the leaders of a new cluster once none has moved for this long."""
CHECKUP_S = 15.0
"""For all requests of a checkup. Each also has the node's own timeout."""
PAUSE_S = 3.0
LAST_PAUSES_S = (1.0, 2.0, 4.0, 12.0)
LOOK_S = 0.1
RECOVER_S = 30.0
LASTS_S_MAX = 60.0
BYTES_PER_S_MAX = 50_000
"""What a node may be sent on average, unless it has a backlog."""
CLIENTS = ("groups", "locks", "leases", "transactions", "limits", "queues", "caches")


class Sick(Scenario):
    may_apply_slowly = False
    """Tiny slices would be a second fault, on every node."""

    def __init__(self, seed: int, *, aim: Aim = ANYTHING, **how: Any) -> None:
        kinds = aim.faults or tuple(FAULTS)
        self._kind = kinds[seed % len(kinds)]
        super().__init__(seed, aim=aim._replace(faults=()), **how)
        self.cluster.maintenance = SHORT_LOGS if aim.keeps_little or self.rng.random() < 0.4 else None
        self.cluster.trim, self.append_bytes_max = TrimSettings(), 1 << 20
        self.faults.is_healing = True  # so that no start fails
        self._numbers = count(1000)

    def _make_cluster(self) -> SimCluster:
        cluster = SimCluster(
            self.world, self.aim.nodes or self.rng.choice((3, 3, 5)), self.rng.choice((2, 4))
        )
        cluster.config = replace(cluster.config, placement=PlacementSettings(transfer_s=2.0))
        cluster.think_s = 4.0
        return cluster

    def _make_clients(self, stage: Stage) -> list[Caller]:
        kinds = self.aim.clients or ("registers", *self.rng.sample(CLIENTS, 2))
        clients = gather(stage._replace(has_all_kinds=True, has_queues=True), kinds)
        # A backup pauses transactions on purpose.
        return [each for each in clients if not isinstance(each, BackupClient)]

    def _run_with_faults(self) -> None:
        self._settle()
        fault = FAULTS[self._kind](self.cluster, Random(f"{self.seed}/lasting"))
        names = self.cluster.node_ids()
        self.faults.count(self._kind)
        self._finish(spawn(fault.prepare()))
        for client in self.clients:
            client.start()
        checkups, terms = self._checkups(fault, names), self._terms()
        self._run_for(self.rng.choice((0.005, 0.3)))

        self.world.note(f"fault {self._kind} at {fault.sick}")
        running, until = spawn(fault.run()), self.world.now + LASTS_S_MAX
        self.faults.hurry(seconds=0.2)
        self._run_for(fault.mark_s)
        self._examine(fault, checkups)
        is_last = False
        while not (is_last or self.failures):
            is_last = running.is_done or self.world.now > until
            self._run_for(self.rng.choice(LAST_PAUSES_S) if is_last else PAUSE_S)
            some = names if is_last else (fault.sick, self.rng.choice(fault.others))
            self._examine(fault, self._checkups(fault, some))
        self._finish(running)

        self._fail(*fault.failures)
        if fault.keeps_leaders and self._terms() != terms:
            self._fail(f"leaders have moved: from {terms} to {self._terms()}")
        self._check_bytes(fault)
        self._check_doctor(fault)
        self._end(fault)

    def _settle(self) -> None:
        before = None
        while before != self._terms() and self.world.now < LASTS_S_MAX:
            before = self._terms()
            self._run_for(SETTLE_S)

    def _end(self, fault: Lasting) -> None:
        self.world.note("the fault ends")
        fault.end()
        for machine in self.cluster.machines.values():
            machine.disk.recover()
        self.faults.heal()
        names = self.cluster.node_ids()
        if not self.world.run_while(
            lambda: not all(is_ready(self.cluster, each) for each in names), RECOVER_S, LOOK_S
        ):
            self._fail("not every node is ready after the fault has ended")

    def _checkups(self, fault: Lasting, names: Iterable[NodeId]) -> list[Checkup]:
        running = sorted(self.cluster.processes.keys() & names)
        return [
            Checkup(self.cluster, next(self._numbers), name, fault.worker_count if name == fault.sick else 1)
            for name in running
        ]

    def _examine(self, fault: Lasting, checkups: list[Checkup]) -> None:
        def is_running() -> bool:
            for name in self.cluster.node_ids():
                if not is_ready(self.cluster, name):
                    self._on_unready(fault, name, checkups)
            return any(each.is_connected and not each.done.is_done for each in checkups)

        self.world.note("checkup")
        if fault.must_not_lead and fault.sick in (name for name, _ in self._terms().values()):
            self._fail(f"{fault.sick} still leads")
        for checkup in checkups:
            checkup.judge()
        self.world.run_while(is_running, CHECKUP_S, LOOK_S)
        for checkup in checkups:
            if checkup.is_connected:
                self.cluster.count("checkups")
                self._fail(
                    *(f"{checkup.home} is ready and does not serve {each}" for each in checkup.check())
                )
                if fault.must_not_lead and checkup.home != fault.sick and checkup.put_s > USUAL_PUT_S:
                    self._fail(f"a put at {checkup.home} takes {checkup.put_s:.2f} s")
            checkup.is_stopped = True

    def _on_unready(self, fault: Lasting, name: NodeId, checkups: list[Checkup]) -> None:
        for checkup in checkups:
            checkup.is_stopped |= checkup.home == name
        if name not in fault.excused:
            self._fail(f"{name} is not ready: {self.cluster.processes[name].node.health.own_problem()}")

    def _check_bytes(self, fault: Lasting) -> None:
        rate = max(map(self.cluster.network.bytes_sent_to, self.cluster.node_ids())) / self.world.now
        self.world.note(f"a node was sent {rate:.0f} bytes a second")
        if rate > BYTES_PER_S_MAX and not isinstance(fault, ThinLink):
            self._fail(f"a node was sent {rate:.0f} bytes a second")

    def _check_doctor(self, fault: Lasting) -> None:
        via = self.rng.choice([name for name in self.cluster.node_ids() if name != fault.sick])
        found = doctor.findings(doctor.sample(self.cluster, via))
        said = {
            check: found[check].found for check in ("nodes", "links", "scores") if found[check].state != OK
        }
        if fault.named_by and not any(fault.sick in said.get(check, "") for check in fault.named_by):
            self._fail(f"doctor at {via} does not name {fault.sick}: {said}")
        if (fault.keeps_leaders and said) or (
            "nodes" in said and not self.cluster.processes[fault.sick].is_hung
        ):
            self._fail(f"doctor at {via} raises a false alarm: {said}")

    def _terms(self) -> dict[ShardId, tuple[NodeId, int]]:
        return {
            replica.shard: (name, replica.led_term)
            for name, process in self.cluster.processes.items()
            for replica in process.replicas()
            if replica.led_term is not None
        }

    def _run_for(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def _finish(self, steps: Promise[None]) -> None:
        if self.world.run_while(lambda: not steps.is_done, LASTS_S_MAX, LOOK_S):
            steps.result()
        else:
            self._fail("a node never becomes ready")

    def _fail(self, *failures: str) -> None:
        for failure in failures:
            if (text := f"{self._kind}: {failure}") not in self.failures:
                self.world.note(text)
                self.failures.append(text)
