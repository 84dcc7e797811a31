"""Each seed draws some of `PARTS`, and lets them overlap. The verdict is that of any other seed
(`../scenario.py`), and of the checks of no harm (`harm.py`) and of progress (`progress.py`).

    python -m tests.sim --together --seeds 1-50

An `Aim` names as its faults the parts that a run has.

The summary counts the pairs of parts that were seen at work in the same quarter of a second, and names
those that never were.
"""

from collections.abc import Callable
from functools import partial
from itertools import combinations
from random import Random
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore import levels
from kvstore.base.config.settings import PlacementSettings
from kvstore.node.features import SUPPORTED
from kvstore.node.replication.replica import Replica
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage
from tests.sim.runs.aim import ANYTHING, Aim
from tests.sim.runs.scenario import (
    HEAL_S,
    SHORT_HISTORY,
    SHORT_LOGS,
    START_S,
    Outcome,
    Scenario,
    small_splits,
)
from tests.sim.runs.together import conditions, haste, people, switchover, work
from tests.sim.runs.together.freeing import Freeing
from tests.sim.runs.together.greed import Greed
from tests.sim.runs.together.harm import COLD, NoHarm
from tests.sim.runs.together.holding import Holding
from tests.sim.runs.together.large_commands import LargeCommands
from tests.sim.runs.together.mending import MEND_S, Mending
from tests.sim.runs.together.overwriting import Overwriting
from tests.sim.runs.together.part import Part
from tests.sim.runs.together.progress import BULK, PROGRESS_S, Progress
from tests.sim.runs.together.scheduling import Scheduling
from tests.sim.runs.together.site import Site
from tests.sim.runs.together.trimming import Trimming
from tests.sim.runs.together.tunnel import Tunnel
from tests.sim.world.bad_blocks import RIGHT, WRONG, BlockEngines, mark_of
from tests.sim.world.cluster import Process, SimCluster
from tests.sim.world.kvctl import virtual_kvctl
from tests.sim.world.large_values import large_above
from tests.sim.world.shape import Shape
from tests.sim.world.threads import sleep

PARTS: dict[str, type[Part]] = {
    "scrub": work.Scrub,
    "patrol": work.PeriodicComparison,
    "repair": work.Repair,
    "conversion": work.Conversion,
    "compaction": work.Compaction,
    "expiry": work.Expiry,
    "move": work.Move,
    "split": work.Split,
    "replication": work.Replication,
    "level": work.Level,
    "backup": work.Backup,
    "down": conditions.Down,
    "domain_down": conditions.DomainDown,
    "behind": conditions.Behind,
    "stranded": conditions.Stranded,
    "full": conditions.Full,
    "slow": conditions.Slow,
    "stalled": conditions.Stalled,
    "slow_apply": conditions.SlowApply,
    "cold_reads": conditions.ColdReads,
    "broken_link": conditions.BrokenLink,
    "damage": conditions.DamagedBlock,
    "wrong_value": conditions.WrongValue,
    "http": people.Http,
    "etcd": people.Etcd,
    "redis": people.Redis,
    "queues": people.Queues,
    "scans": people.Scans,
    "transactions": people.Transactions,
    "holding": Holding,
    "freeing": Freeing,
    "schedules": Scheduling,
    "greed": Greed,
    "tunnel": Tunnel,
    "stop": people.Stop,
    "advice": people.Advice,
    "late": haste.Late,
    "bursts": haste.Bursts,
    "staging": LargeCommands,
    "trimming": Trimming,
    "overwriting": Overwriting,
    "switchovers": switchover.Switchover,
    # Last, because its switchover closes the cluster.
    "mirror": work.Mirror,
}
LOOK_S = 0.25
"""Two parts overlap if both are at work within one such interval."""
OPERATIONS_PER_S = 25
HURRY_S, BRIEF_HURRY_S = 0.8, 0.06
"""Clients hurry at each change, but only briefly while they are ahead of `OPERATIONS_PER_S`."""


class Together(Scenario):
    """The parts run for twice `fault_s`."""

    def __init__(self, seed: int, *, aim: Aim = ANYTHING, **how: Any) -> None:
        assert PARTS.keys() >= {*(aim.faults or ())}, f"expected some of {list(PARTS)}"
        self.drawn = [
            name
            for name, part in PARTS.items()
            if aim.has(name, by_seed=Random(f"{seed}/has {name}").random() < part.share)
        ]
        if "switchovers" in self.drawn and "mirror" not in self.drawn:
            assert aim.faults is None, "the part `switchovers` needs `mirror`"
            self.drawn.remove("switchovers")
        self._ends_with_downtime, self._is_over = aim == ANYTHING, False
        super().__init__(seed, aim=aim._replace(faults=()), **how)
        self.cluster.maintenance = replace(SHORT_LOGS, free_bytes_min=conditions.FREE_BYTES_MIN)
        self.is_late = "late" in self.drawn
        self.append_bytes_max = 1 << 20
        self.faults.is_healing = True  # so that no start fails
        self.site = Site(self.cluster, Random(f"{seed}/site"))
        if aim.draws_shape:
            self.site.standby_shape = Shape.drawn(self.rng)
        self._seen: set[object] = set()
        self.harm = NoHarm(self.site, self.failures)
        self.harm.expects_copies = not {"behind", "move", "split", "replication"}.isdisjoint(self.drawn)
        self.parts = {
            name: part(self.site, self.harm, Random(f"{seed}/{name}")) for name, part in PARTS.items()
        }
        self._mending = Mending(self.site, self.harm, self.rng)
        self._overlaps = dict.fromkeys(map(" + ".join, combinations(PARTS, 2)), 0)
        self._are_clients_paused = False
        self._running: list[str] = []
        if self.invariants is not None:
            self.invariants.is_altered = lambda replica: mark_of(replica, COLD[0]) == WRONG

    def _make_cluster(self) -> SimCluster:
        rng = self.rng
        shape = self._shape((4, 4, 5) if "move" in self.drawn else (3, 3, 3, 5))
        history = SHORT_HISTORY if "compaction" in self.drawn else 100_000
        cluster = shape.build(self.world, rng.choice((1, 1, 2)), history)
        scrub_s = rng.choice((0.0, 8.0)) if "scrub" in self.drawn else 0.0
        cluster.config = replace(
            cluster.config,
            storage=replace(
                cluster.config.storage,
                scrub_s=8.0 if "patrol" in self.drawn else scrub_s,
                scrub_compares="patrol" in self.drawn,
                reserve_bytes=1 << 16,
                free_bytes_min=conditions.FREE_BYTES_MIN,
            ),
            placement=PlacementSettings(down_s=2.0, replace_s=rng.choice((8.0, 600.0)), transfer_s=5.0),
        )
        cluster.think_s = 1.0
        level = levels.OLDEST if "level" in self.drawn else SUPPORTED
        for machine in cluster.machines.values():
            machine.engines, machine.supported = partial(BlockEngines, machine.files), level
        return cluster

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return []

    def _watch(self, process: Process) -> None:
        super()._watch(process)
        self.harm.watch(process)
        scrub = process.node.integrity.scrubber.scrub
        process.node.integrity.scrubber.scrub = lambda *what, **how: (
            self.cluster.count("scrubs") or scrub(*what, **how)
        )
        compare = process.node.integrity.scheduler._compare
        process.node.integrity.scheduler._compare = lambda *what: (
            self.cluster.count("unasked comparisons") or compare(*what)
        )
        advance = process.node.host.advance
        process.node.host.advance = lambda replica: advance(replica) or self._on_advance(process, replica)

    def _on_advance(self, process: Process, replica: Replica) -> None:
        """Wrong answers are likeliest in the short windows around a change of leader, voters or map."""
        core, node = replica.core, process.node
        facts = {
            (replica.shard, core.term, core.configuration),
            (node.cluster_map.revision, node.shard_map.count),
        }
        if not facts <= self._seen:
            self._seen |= facts
            is_ahead = len(self.history.operations) > OPERATIONS_PER_S * self.world.now
            self.cluster.hurry(BRIEF_HURRY_S if is_ahead else HURRY_S)

    def outcome(self) -> Outcome:
        return replace(super().outcome(), overlaps=self._overlaps)

    # ---- the run ---------------------------------------------------------------------------------

    def _run(self) -> None:
        self.world.note(f"parts: {', '.join(self.drawn)}")
        with (
            virtual_kvctl(self.world),
            large_above(work.LARGE_BYTES),
            small_splits(self.rng),
            patch("kvstore.node.disk.tasks.REST_S", 0.2),
            patch("kvstore.store.kv.large_values.MANY_KEYS", work.MANY_KEYS),
            patch("kvstore.store.splits.copier.FOLLOWED_RECORDS_MAX", len(BULK) - 1),
            self.site.cleanup,
        ):
            phases = (self._prepare, self._overlap, self._mend, self._progress, self._rest, self._finish)
            for phase in (*phases, self._stop_all) if self._ends_with_downtime else phases:
                if self.failures or self.errors or self._mending.needs_recovery:
                    self._check_history()
                    return
                phase()

    def _prepare(self) -> None:
        def fill() -> None:
            puts = [{"op": "put", "key": key, "value": RIGHT.decode()} for key in COLD]
            while self.site.levels() != {self.cluster.machines["n1"].supported}:
                sleep(LOOK_S)
            while not self.cluster.has_all_leaders():
                sleep(LOOK_S)
            while not self.site.ask("POST", "/v1/txn", {"then": puts}):
                sleep(LOOK_S)
            sleep(2.0)
            for replica in self.site.replicas():
                replica.core.compact(min(replica.machine.flush()(), replica.core.durable_commit))
            for name in self.cluster.node_ids() if "level" in self.drawn else ():
                self.cluster.machines[name].supported = SUPPORTED
                self.site.restart(name)

        self.cluster.start_all()
        self._spawn("the start", fill)
        self._join(START_S)

    def _overlap(self) -> None:
        seconds, shard_map = 2 * self.fault_s, self.cluster.shard_map
        for name in self.drawn:
            part = self.parts[name]
            self.faults.count(name)
            begin_s = part.rng.choice(part.begins) * seconds + part.rng.uniform(0, 1.5)
            self.world.after(begin_s, self._spawn, name, part.run)
            if isinstance(part, people.Clients):
                self.clients += part.gather(self.history)
        for client in self.clients:
            client.start()
        for parent in shard_map.shards:
            for shard in shard_map.children_of(parent) if "split" in self.drawn else (parent,):
                self._spawn("a probe", partial(self.harm.probe, self.cluster.key_in(shard, "probe")))
        for part in self.parts.values():
            part.is_active()
        self._look()
        self.world.run_until(self.world.now + seconds)
        self.world.run_while(lambda: bool(self.harm.failing), HEAL_S, LOOK_S)
        self.world.note("the healing begins")
        self.site.healing.set()
        self._join(HEAL_S)

    def _look(self) -> None:
        if self._is_over:
            return
        self.harm.look()
        if self._are_clients_paused:
            self.cluster.lull_until = self.world.now + LOOK_S
        if not self.site.healing.is_set():
            active = [name for name, part in self.parts.items() if part.is_active()]
            self._overlaps |= dict.fromkeys(map(" + ".join, combinations(active, 2)), 1)
        self.world.after(LOOK_S, self._look)

    def _mend(self) -> None:
        self.world.run_until(self.world.now + 2.0)
        self._are_clients_paused = True
        self._spawn("the repair", self._mending.run)
        self._join(2 * MEND_S)

    def _progress(self) -> None:
        self._heal()
        self._are_clients_paused = False
        self.world.run_until(self.world.now + LOOK_S)
        if not self.failures:
            progress = Progress(self.site, self.harm, Random(f"{self.seed}/progress"))
            self._spawn("the check of progress", partial(progress.check, self.drawn))
            self._join(2 * PROGRESS_S)
        for client in self.clients:
            client.is_stopped = True

    def _rest(self) -> None:
        self._heal()
        if "level" not in self.drawn:
            self._check_zones()
        self.world.run_until(self.world.now + 6.0)
        self._converge(LOOK_S / 10)
        self._check_outcome()

    def _finish(self) -> None:
        for key in COLD:
            if self.site.marks(key) != {RIGHT} and not (key == COLD[0] and self.harm.may_lose_value):
                self.harm.fail(f"{key} is lost")
        self._spawn("a last check", lambda: [self.parts[name].finish() for name in self.drawn])
        self._join(MEND_S)

    def _stop_all(self) -> None:
        self._is_over = True
        self._check_downtime()

    def _spawn(self, name: str, work: Callable[[], object]) -> None:
        self._running.append(name)
        self.site.program.spawn(lambda: (work(), self._running.remove(name)))

    def _join(self, seconds: float) -> None:
        self.world.run_while(lambda: bool(self._running), seconds, LOOK_S)
        self.errors += [f"{name} does not end" for name in self._running]
