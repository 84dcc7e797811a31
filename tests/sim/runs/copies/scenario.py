"""The real kvctl backs up, follows and mirrors a cluster during a seed's faults and splits. The restored
backup, restored moments of the archive and the promoted standby must each equal the source at their cut.

    python -m tests.sim --copies --seeds 1-20

An `Aim` names as its clients any of `backup`, `archive` and `standby`, and actions of `workload.py`.

No write races with a cut that is compared. `stories/backup/` checks that such cuts split no transaction.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.backup.archive.catalog import Catalog
from kvstore.backup.archive.moments import text_of
from kvstore.backup_format.changes import Cut
from kvstore.backup_format.manifest import MANIFEST
from kvstore.cli import exit_codes
from kvstore.node.features import SUPPORTED
from tests.sim.clients.access_clients import bearer
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage
from tests.sim.faults.drawn import Faults
from tests.sim.runs.copies import trials
from tests.sim.runs.copies.differences import Pair, judge
from tests.sim.runs.copies.ports import ROOT, Failed, Ports
from tests.sim.runs.copies.view import View, is_settled, view_of
from tests.sim.runs.copies.witness import FULL, OPENED, STREAM, Sighting, Witness
from tests.sim.runs.copies.workload import Workload
from tests.sim.runs.scenario import HEAL_S, LOOK_S, Scenario
from tests.sim.stages.splits import request_change
from tests.sim.world.cluster import Process, SimCluster
from tests.sim.world.kvctl import Kvctl, Link, endpoints, exchange, virtual_kvctl
from tests.sim.world.large_commands import small_parts
from tests.sim.world.shape import Shape
from tests.sim.world.threads import Program, sleep
from tests.sim.world.world import EPOCH_S
from tests.support.sim_files import SimFiles

USERS = 3
STANDBY_FAULTS = ("kill", "power_loss", "pause", "partition", "transfer")
SCALED = {
    "kvstore.store.standby.apply.HOLD_MS": (500,),
    "kvstore.store.standby.apply.RECORDS_MAX": (20, 10_000),
    "kvstore.backup_format.mirror.BATCH_ROWS": (25, 1000),
    "kvstore.service.backup.full.PAGE_ITEMS": (20, 1000),
    "kvstore.ports.redis.engine.commands.keys._DROPPED_KEYS_MAX": (1,),
}
"""Bounds that the little data and time of a run would not reach. The seed chooses a value."""
PATIENCE_S = 8.0
"""For a healthy cluster to answer."""
RUN_S_MAX = 6.0
"""Archivers and mirrors are killed within this time, and started again."""
FINISH_S = 60.0
"""After the healing, every copy must have been compared within this time."""
SLACK_S = 2.5
"""Reading takes time, etcd counts whole seconds, and a restore gives each key a second at least."""
CUT_S = 1.0
"""A backup's time is rounded down to this."""


class Wrong(Exception):
    """A verdict that ends the work on one copy."""


class Copies(Scenario):
    def __init__(self, seed: int, **how: Any) -> None:
        super().__init__(seed, **how)
        self.newcomer.is_on = self.upgrade.is_on = False
        for machine in self.cluster.machines.values():
            machine.supported = SUPPORTED
        self.cluster.headers = bearer(ROOT)
        self.workload = Workload(self.cluster, Random(f"{seed}/workload"), self.aim.clients)
        self._clusters = [self.cluster]
        self._program = Program(self.world)
        self._unfinished: set[str] = set()
        self._cleanup = ExitStack()

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return []

    def _watch(self, process: Process) -> None:
        super()._watch(process)
        process.before_add.append(lambda _: self.cluster.count(OPENED))

    def _run(self) -> None:
        with self._cleanup as stack:
            self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="sim-")))
            stack.enter_context(virtual_kvctl(self.world))
            stack.enter_context(patch.dict("os.environ", KVCTL_TOKEN=ROOT, KVCTL_TO_TOKEN=ROOT))
            stack.enter_context(small_parts())
            for name, values in SCALED.items():
                stack.enter_context(patch(name, self.rng.choice(values)))
            stack.callback(self._program.kill)
            self._start_nodes()
            self.world.run_while(lambda: not self.cluster.has_all_leaders(), HEAL_S, LOOK_S)
            self._begin("source", lambda: self._patiently(self.workload.prepare))
            self._finish()
            for _ in range(USERS):
                self._program.spawn(self.workload.run)
            self.world.run_until(self.world.now + 1.0)
            for name, work in (
                ("backup", self._backup),
                ("archive", self._archive),
                ("standby", self._standby),
            ):
                if self.aim.has_clients(name):
                    self._begin(name, work)
            self._run_with_faults()
            self.faults.heal()
            self._finish()
        self._heal()
        self.world.run_until(self.world.now + 3.0)
        self._converge()
        self._check_outcome()

    def _begin(self, name: str, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Wrong as wrong:
                self.failures += [f"the {name}: {each}" for each in wrong.args]
            self._unfinished.remove(name)

        self._unfinished.add(name)
        self._program.spawn(run)

    def _finish(self) -> None:
        self.world.run_while(lambda: bool(self._unfinished), FINISH_S, LOOK_S)
        self.errors += [f"the {name} was never compared" for name in sorted(self._unfinished)]

    # ---- the three copies ------------------------------------------------------------------------

    def _backup(self) -> None:
        """An interrupted backup is resumed. One whose cut was not witnessed is taken again."""
        sleep(self.rng.uniform(0, self.fault_s))
        witness = self._witness(FULL)
        while not (witness.cuts and witness.cuts[-1].view):
            directory = self._directory / f"backup-{len(witness.cuts)}"
            while not (directory / MANIFEST).exists():
                for cut in witness.cuts:
                    cut.is_resumed = True
                # A short run ends at about the time of its cut.
                self._run_a_while(
                    witness, self.rng.choice((3.0, 0.1 + 4 * witness.delay_s)), "backup", "create", directory
                )
        self._restore(witness.cuts[-1], directory)
        self.cluster.count("backups_compared")

    def _archive(self) -> None:
        """Restores the last moment that was witnessed, and a random one."""
        witness, directory = self._witness(STREAM), self._directory / "archive"
        witness.share = 0.4
        options = (
            "--name=archive",
            "--keep=99",
            "--file-every=2",
            f"--full-every={self.rng.choice((3, 999))}",
        )
        moments: dict[int, Sighting] = {}
        while not (self.faults.is_healing and moments):
            self._run_a_while(witness, RUN_S_MAX, "backup", "follow", directory, *options)
            moments = {
                cut.time_ms: seen for cut in _cuts_in(directory) if (seen := witness.seen_at(cut.begun_ms))
            }
        for time_ms in sorted({self.rng.choice(list(moments)), max(moments)}):
            self._restore(moments[time_ms], directory, "--at", text_of(time_ms))
            self.cluster.count("moments_compared")

    def _standby(self) -> None:
        """The standby has faults and a split of its own. Then it is promoted at a witnessed cut."""
        standby, witness = self._found(self._shape((1, 3))), self._witness(FULL, STREAM)
        ports, until = Ports(standby, self.rng), self.world.now + self.rng.uniform(-0.2, 0.8) * self.fault_s
        mirror = partial(
            self._run_a_while, witness, RUN_S_MAX, "mirror", "--recopy", "--to", endpoints(standby)
        )
        faults, witness.share = self._disturb(standby), 0.0
        while self.world.now < until:
            mirror()
        faults.heal()
        self._patiently(partial(trials.read_without_mirror, ports))
        witness.share = 1.0
        # The last cut may be committed although the standby does not show it yet.
        while not (witness.seen_at(self._patiently(partial(_cut_ms, ports))) and witness.cuts[-1].view):
            mirror()
        self._patiently(partial(trials.read_without_mirror, ports))
        promoted = self._must(standby, "cluster", "promote")
        if seen := witness.seen_at(round(datetime.fromisoformat(promoted["cut"]).timestamp() * 1000)):
            self._compare(seen, standby, 0.0, is_standby=True)
            self.cluster.count("standbys_compared")
        else:
            # A late step has committed another cut.
            stop(standby)
            self._standby()

    def _disturb(self, standby: SimCluster) -> Faults:
        faults = Faults(standby, self.rng, lambda name: name in standby.processes or standby.start(name))
        faults.keep_to(STANDBY_FAULTS if self.aim.faults is None else ())
        faults.gap_s = (1.0, 6.0)
        faults.begin()
        split = {"shards": 2 * standby.config.shards}
        self.world.after(
            self.rng.uniform(0, self.fault_s), request_change, standby, "n1", split, lambda _: None
        )
        return faults

    def _restore(self, cut: Sighting, *arguments: object) -> None:
        target, since = self._found(Shape.plain(1)), self.world.now
        if self.rng.random() < 0.3:
            self._must(target, "backup", "restore", *arguments, "--shift-deadlines")
            self._compare(cut, target, since, is_standby=False)
        else:
            cut_at = cut.asked_ms / 1000 - EPOCH_S
            self._must(target, "backup", "restore", *arguments)
            self._compare(cut, target, cut_at - CUT_S, is_standby=False, passed_s=since - cut_at)

    def _compare(
        self, cut: Sighting, target: SimCluster, since: float, *, is_standby: bool, passed_s: float = 0
    ) -> None:
        """The target's times to live have run `since` then, and those of its keys for `passed_s` at least."""
        ports = Ports(target, self.rng)
        copy = self._patiently(partial(_settled_view, ports))
        slack_s = SLACK_S + sum(seconds for _, seconds in self.cluster.clock_jumps)
        age_s, passed_ms = slack_s + self.world.now, (passed_s - slack_s) * 1000
        wrong = []
        for row, difference in judge(
            Pair(cut, copy, is_standby, (age_s - since) * 1000, age_s * 1000, passed_ms)
        ):
            if row is None:
                wrong.append(difference)
            else:
                self.cluster.count(f"differing {row}")
        if wrong:
            raise Wrong(*wrong)
        self._patiently(partial(trials.count_jobs, ports))
        self._patiently(partial(trials.revoke_all, ports))
        stop(target)

    # ---- the operator ----------------------------------------------------------------------------

    def _found(self, shape: Shape) -> SimCluster:
        return found(self._clusters, self.rng, shape, self.rng.choice((1, 2, 4)), self.errors.append)

    def _witness(self, *routes: str) -> Witness:
        return Witness(self.workload, self._clusters, self.rng, *routes)

    def _kvctl(self, link: Link, cluster: SimCluster, *arguments: object) -> Kvctl:
        run = Kvctl(self.world, link, *arguments, "--endpoints", endpoints(cluster))
        self._cleanup.callback(run.kill)
        return run

    def _run_a_while(self, witness: Witness, seconds_max: float, *arguments: object) -> None:
        """Kills the command at a random moment. Until then, it may fail only for an outage."""
        run = self._kvctl(witness, self.cluster, *arguments)
        run.ended.wait(self.rng.uniform(0.1, 1.0) * seconds_max)
        run.kill()
        if self.faults.is_healing:
            # Over a slow link, short runs might never catch up.
            witness.delay_s *= 0.6
        # A late step of a killed mirror makes it look alive.
        if (
            run.exit_code not in (exit_codes.OK, exit_codes.UNAVAILABLE)
            and "another mirror" not in run.said[-1]
        ):
            raise Wrong(f"kvctl exits with {run.exit_code}: {run.said[-1]}")
        sleep(0.1)

    def _must(self, cluster: SimCluster, *arguments: object) -> Any:
        run = self._kvctl(partial(exchange, self._clusters), cluster, *arguments)
        run.ended.wait()
        if run.exit_code:
            raise Wrong(f"kvctl exits with {run.exit_code}: {run.said[-1]}")
        return run.shown

    def _patiently[T](self, ask: Callable[[], T]) -> T:
        until = self.world.now + PATIENCE_S
        while True:
            try:
                return ask()
            except Failed as failure:
                if self.world.now > until:
                    raise Wrong(str(failure)) from None
            sleep(0.2)


def found(
    clusters: list[SimCluster], rng: Random, shape: Shape, shards: int, fail: Callable[[str], None]
) -> SimCluster:
    """Adds an empty cluster in the same world, with its own addresses, id and clocks."""
    cluster, site = shape.build(clusters[0].world, shards), len(clusters)
    moved = (replace(each, client=f"10.{site}.0.{each.id[1:]}:7400") for each in cluster.config.nodes)
    cluster.config = replace(cluster.config, nodes=tuple(moved))
    cluster.headers = clusters[0].headers
    cluster.on_exit = lambda process, error: fail(f"a copy's node stopped with {error!r}")
    for machine in cluster.machines.values():
        machine.files, machine.clock_offset = SimFiles(rng.getrandbits(32)), rng.uniform(0, 1e7)
    clusters.append(cluster)
    cluster.start_all()
    while any(each.node.features.level < SUPPORTED for each in cluster.processes.values()):
        sleep(0.1)
    return cluster


def _cuts_in(archive: Path) -> list[Cut]:
    """Those that the archive says that it can restore."""
    cuts = []
    for each in chain.from_iterable(Catalog(archive).runs):
        with each.file.reader() as reader:
            read = (item for item in reader.items() if isinstance(item, Cut))
            cuts += (cut for cut in read if each.span.first_ms <= cut.time_ms <= each.span.last_ms)
    return cuts


def _cut_ms(standby: Ports) -> float:
    return (standby.http("GET", "/v1/cluster").get("standby") or {}).get("cut_ms") or math.inf


def _settled_view(ports: Ports) -> View:
    before, after = view_of(ports), view_of(ports)
    if not is_settled(before, after):
        raise Failed("it keeps changing")
    return after


def stop(cluster: SimCluster) -> None:
    for name in list(cluster.processes):
        cluster.kill(name, power_loss=False)
