"""One seed: a cluster, clients, faults, then healing, convergence and the verdict.

Everything is drawn from the seed. Phase one runs clients and faults together; phase two heals all, waits
until every shard serves again, and compares what clients saw and what replicas hold.

The load varies:

- *Probers* (`probers.py`) send requests only during staged faults, to every node at once and with short
  deadlines. Other clients speed up after an event, some keep using a node that has lost its leadership,
  and at times all pause, so that shards become quiet.
- Log lengths, snapshot rates, history and the size of appends differ from seed to seed, down to one entry
  per message.
- Seeds that are multiples of 3 apply entries in tiny slices, with waits between them.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from random import Random
from tempfile import mkdtemp
from typing import IO
from unittest.mock import patch

import msgspec

from chaos.checkers.linearizability import check
from chaos.history import History
from kvstore.base.config import Config
from kvstore.errors import DiskFull, Fatal, WalPoisoned
from kvstore.node.boot.identity import Removed
from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.disk.trim import TrimSettings
from kvstore.node.replication.replica import Replica
from kvstore.node.telemetry.raft_trace import Trace
from kvstore.service.backup import full as backup
from kvstore.store.splits.copier import Copier
from kvstore.types import NodeId, ShardId
from tests.sim.checks.children import watch_children
from tests.sim.checks.coverage import States
from tests.sim.checks.downtime import Downtime
from tests.sim.checks.durability import Durability
from tests.sim.checks.idle import Idle
from tests.sim.checks.invariants import ClusterInvariants
from tests.sim.checks.membership import unmet_placements
from tests.sim.checks.pace import DRIFT_MAX
from tests.sim.checks.promises import watch_promises
from tests.sim.checks.range_locks import checking_range_locks
from tests.sim.checks.swallowed import noting_swallowed
from tests.sim.checks.txn_paths import counting_txn_paths
from tests.sim.checks.zones import exposed_shards
from tests.sim.clients.backup_clients import SHORT_PIN_MS
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import FAVOURITE, Stage, gather
from tests.sim.clients.watch_clients import WatchClient
from tests.sim.faults import timing
from tests.sim.faults.drawn import Faults
from tests.sim.faults.limp import LIMP_S, MANNERS, SETTLE_S, Limp
from tests.sim.runs.aim import ANYTHING, Aim
from tests.sim.runs.cluster_changes import ClusterChanges, debris, draw_goals, splits_shards
from tests.sim.runs.newcomer import Newcomer, was_removed
from tests.sim.runs.rolling_upgrade import ReleaseWatch, RollingUpgrade
from tests.sim.runs.waits import periods, wait_while
from tests.sim.world.cluster import Machine, Process, SimCluster
from tests.sim.world.kept_logs import draw_log_sizes
from tests.sim.world.kvctl import virtual_transactions
from tests.sim.world.large_values import large_values_of_seed, values_in_heads
from tests.sim.world.real_tablets import put_on_rocksdb
from tests.sim.world.shape import Shape
from tests.sim.world.slices import has_tiny_slices, slices_of_seed
from tests.sim.world.world import World
from tests.support.key_index import blocks_of_seed
from tests.support.sim_files import Crashed

FAULT_PHASE_S = 20.0
SHORT_FAULT_PHASE_S = 5.0
"""For the default suite."""
START_S = 20.0
HEAL_S = 40.0
BUSY_S = 5.0
CHANGES_S = 90.0
"""After healing, splits and changes of replication go on under load for `BUSY_S`, and must end within a
further `CHANGES_S`."""
CALM_SHARE = 0.1
"""How long clients continue after healing, per second of faults."""
REST_S = 10.0
"""Final period without clients, in which open work finishes and logs are compacted."""
LOOK_S = 0.02
"""Interval at which the end condition of a phase is polled."""
SEARCH_MAX = 400_000
"""The checker's budget per group of keys, a second or two. A group that needs more counts as undecided."""
KEEP_S = 2.0
"""How long unused snapshots are kept in the runs that check the length of the logs at the end."""
CUT_S = 3 * KEEP_S
"""Within this time the last snapshot is removed, and the log that it pinned is compacted."""
LIMP_SHARE = 0.4
LARGE_ENTRY_BYTES = 20_000
SHORT_HISTORY = 40
SHORT_LOGS = MaintenanceSettings(
    memory_log_bytes_max=4_000, unflushed_bytes_max=1_000, flush_after_s=1.0, segments_max=1, kept_bytes_max=0
)
"""A replica that has missed a few seconds needs a snapshot, unless the seed draws a budget."""


class Outcome(msgspec.Struct):
    """The result of a seed. `failures` is empty if it passed."""

    seed: int
    failures: list[str]
    operations: int
    acknowledged: int
    faults: dict[str, int]
    states: dict[str, int]
    counts: dict[str, int]
    simulated_s: float
    events: int
    history: list[object] = []
    overlaps: dict[str, int] = {}
    """For each pair of parts of `--together`, 1 if they overlapped."""


class Scenario:
    """`fault_s`: seconds of clients and faults together, before the healing. `raft_trace` receives a line for
    every Raft event of all nodes (docs/internals/raft.md). With `tablets_root`, tablets use RocksDB in that
    real directory (`real_tablets.py`).

    `failures` is for the verdicts of checks. All else that fails a seed, such as an exception, goes to
    `errors`, and does not count as finding a planted bug."""

    keeps_values_in_heads = False
    may_apply_slowly = True

    def __init__(
        self,
        seed: int,
        *,
        check_invariants: bool = True,
        trace: bool = False,
        fault_s: float = FAULT_PHASE_S,
        raft_trace: IO[bytes] | None = None,
        tablets_root: str | None = None,
        aim: Aim = ANYTHING,
    ) -> None:
        self.seed = seed
        self.aim = aim
        self._splits = aim.has("split", by_seed=splits_shards(seed))
        self.is_late, self._has_bursts = (
            aim.has(each, by_seed=aim == ANYTHING and Random(f"{seed}/has {each}").random() < timing.SHARE)
            for each in ("late", "bursts")
        )
        self.fault_s = fault_s
        self._pauses_apply = self.may_apply_slowly and has_tiny_slices(seed)
        self.rng = Random(f"{seed}/scenario")
        self.world = World(seed)
        if trace:
            self.world.trace = []
        self.cluster = self._make_cluster()
        self.cluster.on_exit = self._on_exit
        if raft_trace is not None:
            self.cluster.observe = lambda name: Trace(name, raft_trace).of
        if tablets_root is not None:

            def use_rocksdb(name: NodeId, machine: Machine) -> None:
                root = mkdtemp(prefix=name, dir=tablets_root)
                put_on_rocksdb(machine, Random(f"{seed}/disk/{name}").getrandbits(32), root)

            self.cluster.on_new_machine = use_rocksdb
            for name, machine in self.cluster.machines.items():
                use_rocksdb(name, machine)
        self._set_clocks(Random(f"{seed}/clocks"))
        self.history = History()
        stage = self._make_stage()
        self.clients = self._make_clients(stage)
        self.failures: list[str] = []
        self.errors: list[str] = []
        self.faults = Faults(self.cluster, Random(f"{seed}/faults"), self._start)
        if aim.faults is not None:
            self.faults.keep_to(aim.faults)
        self.faults.favourite = FAVOURITE
        self.changes = self._make_changes(Random(f"{seed}/changes")) if stage.splits else None
        self.upgrade = RollingUpgrade(self.faults, Random(f"{seed}/renewal"), aim)
        self.newcomer = Newcomer(self.cluster, Random(f"{seed}/newcomer"))
        self.newcomer.is_on = aim.has("join", by_seed=self.newcomer.is_on)
        self.world.on_crash = self.faults.after_crash
        self.cluster.maintenance = _maintenance(Random(f"{seed}/keeper"), self.faults.profile)
        if aim.keeps_little:
            self.cluster.maintenance = SHORT_LOGS
        if Random(f"{seed}/trim").random() < 0.25:
            # Any load counts both as a burst and as quiet, so that trims overlap with writes and faults.
            self.cluster.trim = TrimSettings(
                interval_s=0.7,
                burst_records_min=1,
                quiet_records_max=10**9,
                memory_log_bytes_max=2_000,
                age_s=2.0,
            )
        self.append_bytes_max = Random(f"{seed}/appends").choice((1 << 20, 1 << 20, 400, 1))
        self.states = States()
        self.cluster.states = self.states.counts
        self.cluster.on_process = self._watch
        self.invariants = ClusterInvariants(self.cluster, self.failures) if check_invariants else None
        self.durability = Durability(self.failures) if check_invariants else None
        self.releases = ReleaseWatch(self.failures) if check_invariants else None
        if self.invariants is not None:
            self.world.after_event = self.invariants.after_event
            self.invariants.on_change = self.states.on_change

    def _make_cluster(self) -> SimCluster:
        shape = self._shape((3, 3, 3, 4, 5))
        # Often keep so little history that a slow watcher finds it compacted.
        history = Random(f"{self.seed}/history").choice((100_000, 100_000, SHORT_HISTORY))
        if self.aim.keeps_little:
            history = SHORT_HISTORY
        cluster = shape.build(self.world, self.rng.choice((2, 4)), history)
        cluster.config = _config(cluster.config, Random(f"{self.seed}/config"), self.aim)
        if self._splits:
            # These runs last longer and have more clients.
            cluster.think_s *= 2
        return cluster

    def _shape(self, plain_counts: tuple[int, ...]) -> Shape:
        if self.aim.draws_shape:
            return Shape.drawn(self.rng, self.aim.nodes)
        return Shape.plain(self.aim.nodes or self.rng.choice(plain_counts))

    def _make_stage(self) -> Stage:
        return Stage(
            self.cluster,
            self.history,
            splits=self._splits,
            has_all_kinds=self.aim.clients is not None,
            has_queues=self.aim == ANYTHING or self.aim.clients is not None,
        )

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return gather(stage, self.aim.clients)

    def _make_changes(self, rng: Random) -> ClusterChanges:
        return ClusterChanges(self.faults, rng, draw_goals(self.faults, rng))

    def _watch(self, process: Process) -> None:
        self._send_in_pieces(process)
        if self.aim.draws_shape:
            draw_log_sizes(process)
        if self.is_late:
            timing.make_late(process)
        self.faults.ambush.watch(process)
        self.states.watch_process(process)
        if self.invariants is not None:
            self.invariants.pace.watch(process)
            self.invariants.membership.watch(process, self.failures)
            watch_children(process, self.failures)
        if self.durability is not None:
            watch_promises(process, self.failures)
            self.durability.watch(process)
        if self.releases is not None:
            self.releases.watch(process)

    def _send_in_pieces(self, process: Process) -> None:
        """In some runs a leader sends few entries at a time."""

        def limit(replica: Replica) -> None:
            core = replica.core
            core.settings = msgspec.structs.replace(core.settings, append_bytes_max=self.append_bytes_max)

        process.before_add.append(limit)

    def _set_clocks(self, rng: Random) -> None:
        """Give each clock a random start and rate. The drift is bounded, as lease reads assume."""
        for machine in self.cluster.machines.values():
            machine.clock_offset = rng.choice((0.0, rng.uniform(0, 1e7)))
            machine.clock_rate = 1.0 + rng.uniform(-DRIFT_MAX, DRIFT_MAX)

    # ---- the run ---------------------------------------------------------------------------------

    def run(self) -> Outcome:
        slices = slices_of_seed(self.seed, lambda: self._pauses_apply)
        try:
            with (
                nullcontext() if self.changes is None else small_splits(Random(f"{self.seed}/slices")),
                noting_swallowed(self.errors),
                blocks_of_seed(self.seed),
                virtual_transactions(self.world),
                counting_txn_paths(self.states.counts),
                checking_range_locks(self.states.counts, self.failures),
                slices if self.may_apply_slowly else nullcontext(),
                values_in_heads if self.keeps_values_in_heads else large_values_of_seed(self.seed),
            ):
                self._run()
        except Exception as error:
            self.errors.append(f"{type(error).__name__}: {error}")
            self._check_history()
            raise
        finally:
            for client in self.clients:
                client.end_threads()
            self.history.close()
            for machine in self.cluster.machines.values():
                machine.on_death()
        return self.outcome()

    def _run(self) -> None:
        self._start_nodes()
        if not self.world.run_while(lambda: not self.cluster.has_all_leaders(), START_S, LOOK_S):
            self.failures.append("the cluster did not start")
            return
        if not self.upgrade.is_on:
            self.failures += exposed_shards(self.cluster)
        self._run_with_faults()
        self._heal()
        self._limp()
        self.world.run_until(self.world.now + self.fault_s * CALM_SHARE)
        for client in self.clients:
            client.is_stopped = True
        idle = Idle(self.faults, Random(f"{self.seed}/idle"))
        if self.aim.has("idle", by_seed=True):
            idle.begin()
        self.world.run_until(self.world.now + REST_S)
        self.failures += self.newcomer.check()
        if not self.upgrade.is_on:
            self._check_zones()
        self._converge()
        self.failures += [*idle.check(), *self.upgrade.check()]
        self._check_outcome()
        if self.aim.has("downtime", by_seed=self.aim == ANYTHING):
            self._check_downtime()

    def _check_downtime(self) -> None:
        if not (self.failures or self.errors):
            self.failures += Downtime(self.cluster, Random(f"{self.seed}/downtime"), self._start).check()

    def _run_with_faults(self) -> None:
        for client in self.clients:
            client.start()
        self.faults.begin()
        self.upgrade.begin(self.fault_s)
        self.newcomer.begin(self.fault_s)
        if self.changes is not None:
            self.changes.begin(self.fault_s)
        rng, at_s = Random(f"{self.seed}/bursts"), 0.0
        while self._has_bursts and (at_s := at_s + rng.uniform(*timing.GAP_S)) < self.fault_s:
            self.world.after(at_s, timing.burst, self.cluster, rng)
        self.world.run_until(self.world.now + self.fault_s)

    def _converge(self, look_s: float = LOOK_S) -> None:
        self._pauses_apply = False
        watches = [each for each in self.clients if isinstance(each, WatchClient)]
        wait_while(
            self.cluster,
            lambda: not self._has_converged() or any(each.is_catching_up() for each in watches),
            HEAL_S,
            look_s,
        )

    def _has_converged(self) -> bool:
        hashes = self.cluster.state_hashes().values()
        return all(len({applied for applied, _hash in states.values()}) == 1 for states in hashes)

    def _start_nodes(self) -> None:
        for name in self.cluster.config.node_ids():
            self.world.after(self.rng.uniform(0, 1.0), self._start, name)

    def _start(self, name: NodeId) -> None:
        if name in self.cluster.processes or name not in self.cluster.machines:
            return
        self.upgrade.before_start(name)
        self.faults.before_start(name)
        try:
            self.cluster.start(name)
        except Crashed:
            self.cluster.count("crashed_starts")
            self._give_up_start(name, power_loss=self.rng.random() < 0.5)
        except (Fatal, DiskFull, OSError) as error:
            if was_removed(error):
                self.cluster.machines.pop(name)
                return
            # The disk failed while the log was being opened. Treat that as an exit at startup.
            self.world.note(f"{name} does not start: {error!r}")
            self.cluster.count("failed_starts")
            self._give_up_start(name, power_loss=False)

    def _give_up_start(self, name: NodeId, *, power_loss: bool) -> None:
        machine = self.cluster.machines[name]
        if name in self.cluster.processes:
            self.cluster.kill(name, power_loss=power_loss)
        else:
            machine.on_death()
            if power_loss:
                machine.files.crash(self.rng)
            else:
                machine.files.kill()
        self.world.after(1.0, self._start, name)

    def _on_exit(self, process: Process, error: BaseException) -> None:
        """Handle a node that exited by itself. Only `Fatal` and `OSError` are acceptable reasons."""
        if not isinstance(error, Fatal | OSError):
            self.errors.append(f"{process.name} stopped with {error!r}")
        self.world.note(f"{process.name} exits: {error!r}")
        self.cluster.count("exits")
        if isinstance(error, WalPoisoned):
            self.states.counts["log failed"] += 1

        def end() -> None:
            if isinstance(error, Removed):
                self.cluster.kill(process.name, power_loss=False)
                self.cluster.machines.pop(process.name)
            elif self.cluster.processes.get(process.name) is process:
                self.faults.end(process, power_loss=self.rng.random() < 0.5)

        self.world.after(0.0, end)

    # ---- the verdict -----------------------------------------------------------------------------

    def _heal(self) -> None:
        self.faults.heal()
        if not self.world.run_while(lambda: not self.cluster.has_all_leaders(), HEAL_S, LOOK_S):
            self.failures.append("no leaders after healing")
        elif unfinished := self._wait_for_changes():
            self.failures += ["a change does not end by itself", *unfinished]
        elif not self._wait_for_members(lambda: self.faults.is_mended):
            self.failures.append("members are still missing long after healing")
        else:
            self._wait_for_members(lambda: not unmet_placements(self.cluster))
            self.failures += unmet_placements(self.cluster)

    def _wait_for_members(self, is_done: Callable[[], bool]) -> bool:
        """The simulator's pauses of apply can keep a new replica from ever catching up with the clients. So a
        wait that fails with them is repeated without them."""
        if wait_while(self.cluster, lambda: not is_done(), HEAL_S, LOOK_S):
            return True
        had_pauses, self._pauses_apply = self._pauses_apply, False
        return had_pauses and self._wait_for_members(is_done)

    def _wait_for_changes(self) -> list[str]:
        """Describe the changes that do not end. If they take long, the clients pause to save time."""
        changes = self.changes
        if changes is None or self.world.run_while(lambda: bool(changes.unfinished()), BUSY_S, LOOK_S):
            return []
        for limit_s in periods(self.cluster, CHANGES_S):
            until = self.world.now + limit_s
            while changes.unfinished() and self.world.now < until:
                self.cluster.lull_until = self.world.now + 1.0
                self.world.run_until(self.world.now + 0.5)
        return changes.unfinished()

    def _limp(self) -> None:
        """In some runs, add one permanent fault after healing (`limp.py`)."""
        rng = Random(f"{self.seed}/limp")
        by_seed = rng.random() < LIMP_SHARE
        manners = [each for each in MANNERS if self.aim.has(f"limp: {each}", by_seed=by_seed)]
        if self.failures or self.errors or not manners or self.cluster.config.replication == 1:
            return
        if self._has_two_voters() and not self._wait_for_members(lambda: not self._has_two_voters()):
            self.failures.append("a shard keeps only two voters")
        limp = Limp(self.faults, rng, manners)
        limp.begin()
        wait_while(self.cluster, lambda: not limp.is_over(), LIMP_S + SETTLE_S, LOOK_S)
        failure = limp.failure()
        if failure is not None:
            self.failures.append(failure)
        limp.end()
        self._heal()

    def _has_two_voters(self) -> bool:
        """The balancer adds voters one by one, and a shard on its way from one to three survives no fault."""
        replicas = (each for process in self.cluster.processes.values() for each in process.replicas())
        return any(each.core.is_leader and len(each.core.configuration.voters) == 2 for each in replicas)

    def _check_zones(self) -> None:
        """Only for a new cluster, because an upgraded one keeps its placement."""
        if self.cluster.config.placement.moves_max and exposed_shards(self.cluster):
            self._wait_for_members(lambda: not exposed_shards(self.cluster))
            self.failures += exposed_shards(self.cluster)
            self._heal()

    def _check_history(self) -> None:
        verdict = check(self.history.operations, SEARCH_MAX)
        for violation in verdict.violations:
            self.failures.append(f"not linearizable: {violation.keys} at {violation.operation}"[:400])
        for keys in verdict.undecided:
            self.cluster.count("undecided_partitions")
            self.world.note(f"undecided {keys}")

    def _check_outcome(self) -> None:
        self._check_history()
        for client in self.clients:
            self.failures += client.check()
        for shard, hashes in self.cluster.state_hashes().items():
            self.world.note(f"shard {shard} ends as {sorted(hashes.items())}")
            if len(set(hashes.values())) > 1:
                self.failures.append(f"replicas of shard {shard} differ: {hashes}")
            self._compare_contents(shard)
        for name, process in self.cluster.processes.items():
            if finding := process.node.replication.state_hashes.findings():
                self.errors.append(f"{name} reports {finding}")
        self._check_logs()
        if self.changes is not None:
            self.world.run_while(lambda: bool(debris(self.cluster)), REST_S, LOOK_S)
            self.failures += debris(self.cluster)
        damaged = {
            name: process.node.host.damaged
            for name, process in self.cluster.processes.items()
            if process.node.host.damaged
        }
        if damaged:
            self.failures.append(f"quarantined without damage: {damaged}")

    def _compare_contents(self, shard: ShardId) -> None:
        """Compare the tablets record by record: the state hash is itself a record and may be wrong."""
        contents: dict[int, tuple[NodeId, dict[bytes, bytes]]] = {}
        for name, process in self.cluster.processes.items():
            replica = process.node.host.replicas.get(shard)
            if replica is None:
                continue
            pairs = dict(replica.machine._engine.scan(b"", b"\xff" * 64))
            other, known = contents.setdefault(replica.machine.applied, (name, pairs))
            different = [key for key in {*pairs, *known} if pairs.get(key) != known.get(key)]
            if different:
                self.failures.append(
                    f"tablets of shard {shard} on {other} and {name} differ at {min(different)!r}"
                )

    def _check_logs(self) -> None:
        """Check that, after the load, no replica keeps more log in memory than the settings allow."""
        if self.cluster.maintenance is not None and self.cluster.config.snapshot.keep_s <= KEEP_S:
            self.world.run_while(lambda: bool(self._long_logs()), CUT_S, LOOK_S)
            self.failures += self._long_logs()

    def _long_logs(self) -> list[str]:
        settings = self.cluster.maintenance
        assert settings is not None
        found = []
        for name, process in self.cluster.processes.items():
            held = settings.memory_log_bytes_max + settings.unflushed_bytes_max
            share = held // max(1, len(process.node.host.replicas)) + LARGE_ENTRY_BYTES
            for replica in process.replicas():
                core = replica.core
                # The empty entries of elections cause no flush, and stay in the log until the next one.
                is_cut = (
                    core.first_index > replica.machine.durable_applied and not replica.disk.unflushed_bytes
                )
                kept_from = core.log.evicted_index if is_cut else 0
                if core.log_index_before_last_bytes(share) > max(core.first_index, kept_from):
                    found.append(f"{name} keeps too long a log of shard {replica.shard}")
        return found

    def outcome(self) -> Outcome:
        operations = self.history.operations
        acknowledged = sum(operation.outcome in ("ok", "conflict") for operation in operations)
        return Outcome(
            self.seed,
            self.failures + self.errors,
            len(operations),
            acknowledged,
            self.faults.fired,
            dict(self.states.counts),
            self.cluster.counts | self.cluster.network.counts,
            self.world.now,
            self.world.events_run,
            list(operations),
        )


@contextmanager
def small_splits(rng: Random) -> Iterator[None]:
    """Scale the splits to the little data and time of a run: a copy takes many slices, between which the
    parent is written, and the pins of a backup block a seal only briefly."""
    step, records_max = Copier.step, rng.choice((3, 20, 400))
    with (
        patch.object(Copier, "step", lambda copier: step(copier, records_max)),
        patch.object(backup, "PIN_MS", SHORT_PIN_MS),
    ):
        yield


def _maintenance(rng: Random, profile: str) -> MaintenanceSettings | None:
    """Often keep so little log that a lagging replica needs a snapshot, and flush every second."""
    if profile != "members" and rng.random() < 0.4:
        return None
    return MaintenanceSettings(
        memory_log_bytes_max=rng.choice((4_000, 20_000, 100_000)),
        unflushed_bytes_max=rng.choice((1_000, 10_000)),
        flush_after_s=rng.choice((1.0, 5.0)),
        segments_max=1,
        kept_bytes_max=0,
    )


def _config(config: Config, rng: Random, aim: Aim) -> Config:
    """Vary the settings: slow or short-lived snapshots, automatic moves on or off, long or short leases."""
    snapshot = msgspec.structs.replace(
        config.snapshot,
        bytes_per_s=rng.choice((100_000, 64 << 20)),
        chunk_bytes=rng.choice((1 << 10, 256 << 10)),
        keep_s=KEEP_S if aim.keeps_little else rng.choice((KEEP_S, 120.0)),
    )
    placement = msgspec.structs.replace(
        config.placement,
        moves_max=rng.choice((0, 2)),
        down_s=1.0,
        replace_s=rng.choice((4.0, 600.0)),
        transfer_s=2.0,
    )
    return msgspec.structs.replace(
        config, snapshot=snapshot, placement=placement, has_lease_ms=rng.random() < 0.3
    )
