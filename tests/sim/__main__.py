"""Run seeds: `python -m tests.sim --seeds 1-200`, `--minutes 10`, or one seed with its trace: `--seed 7`.

Prints a progress line to stderr, every failure with the command that replays it, and at the end what
the runs covered. Exit 1 if any seed failed.
"""

import argparse
import gc
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, as_completed, wait
from contextlib import nullcontext
from functools import partial
from multiprocessing import get_context
from tempfile import TemporaryDirectory

from tests.sim.checks.coverage import Coverage
from tests.sim.faults.lasting import FAULTS
from tests.sim.runs.aim import Aim
from tests.sim.runs.away import Away
from tests.sim.runs.bad_day.scenario import BadDay
from tests.sim.runs.cluster_changes import splits_shards
from tests.sim.runs.copies.scenario import Copies
from tests.sim.runs.from_one_node import FromOneNode
from tests.sim.runs.holders.scenario import Holders
from tests.sim.runs.rollback import Rollback
from tests.sim.runs.scenario import FAULT_PHASE_S, Outcome, Scenario
from tests.sim.runs.sick import Sick
from tests.sim.runs.through_etcd import ThroughEtcd
from tests.sim.runs.through_redis import ThroughRedis
from tests.sim.runs.together.scenario import PARTS, Together
from tests.sim.runs.with_cores import WithCores
from tests.sim.world.world import World

KINDS: dict[str, type[Scenario]] = {
    "from-one-node": FromOneNode,
    "etcd": ThroughEtcd,
    "redis": ThroughRedis,
    "bad-day": BadDay,
    "cores": WithCores,
    "copies": Copies,
    "sick": Sick,
    "away": Away,
    "rollback": Rollback,
    "holders": Holders,
    "together": Together,
}
"""By the flag that chooses them."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim")
    parser.add_argument("--seeds", default="1-50", help="FIRST-LAST (default 1-50)")
    parser.add_argument("--minutes", type=float, help="run seeds from FIRST on for this long instead")
    parser.add_argument("--seed", type=int, help="one seed, with its trace on stdout")
    parser.add_argument(
        "--raft-trace", metavar="FILE", help="with --seed: every Raft event, as docs/internals/raft.md"
    )
    parser.add_argument("--no-invariants", action="store_true", help="only client histories and state hashes")
    parser.add_argument("--fault-s", type=float, default=FAULT_PHASE_S, help="simulated seconds of faults")
    parser.add_argument(
        "--rocksdb",
        action="store_true",
        help="tablets on RocksDB in a temporary directory, see real_tablets.py",
    )
    parser.add_argument("--only-splits", action="store_true", help="skip the seeds in which no shard splits")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument(
        "--from-one-node", action="store_true", help="one node grows to five, see from_one_node.py"
    )
    kinds.add_argument("--etcd", action="store_true", help="clients of the etcd port, see through_etcd.py")
    kinds.add_argument("--redis", action="store_true", help="clients of the Redis port, see through_redis.py")
    kinds.add_argument("--bad-day", action="store_true", help="a majority is lost, see bad_day/scenario.py")
    kinds.add_argument("--cores", action="store_true", help="machines with several cores, see with_cores.py")
    kinds.add_argument("--copies", action="store_true", help="backups and standbys, see copies/scenario.py")
    kinds.add_argument("--sick", action="store_true", help="one lasting fault, see sick.py")
    kinds.add_argument("--away", action="store_true", help="a member catches up, see away.py")
    kinds.add_argument("--rollback", action="store_true", help="older copies of disks, see rollback.py")
    kinds.add_argument("--holders", action="store_true", help="leases and locks, see holders/scenario.py")
    kinds.add_argument("--together", action="store_true", help="everything at once, see together/scenario.py")
    parser.add_argument("--fault", choices=FAULTS, help="with --sick: this fault in every seed")
    parser.add_argument("--parts", nargs="+", choices=PARTS, help="with --together: these in every seed")
    parser.add_argument("--jobs", type=int, default=1, help="processes that run seeds (default 1)")
    parser.add_argument(
        "--aside",
        action="store_true",
        help="take only what processor others leave, as beside a chaos run",
    )
    options = parser.parse_args()
    if (options.bad_day or options.cores or options.rollback or options.together) and options.rocksdb:
        parser.error("this scenario damages simulated disks, so it cannot use --rocksdb")
    chosen = [name for name in KINDS if getattr(options, name.replace("-", "_"))]
    kind = KINDS[chosen[0]] if chosen else Scenario
    flags = " --rocksdb" * options.rocksdb + "".join(f" --{name}" for name in chosen)
    if options.fault:
        if not options.sick:
            parser.error("--fault needs --sick")
        kind, flags = partial(Sick, aim=Aim(faults=(options.fault,))), f"{flags} --fault {options.fault}"
    if options.parts:
        if not options.together:
            parser.error("--parts needs --together")
        kind = partial(Together, aim=Aim(faults=tuple(options.parts), draws_shape=True))
        flags += f" --parts {' '.join(options.parts)}"
    if options.seed is not None:
        if options.aside or options.jobs != 1 or options.minutes is not None:
            parser.error("--seed runs one seed in this process: --aside, --jobs and --minutes are for many")
        with open(options.raft_trace or os.devnull, "wb", buffering=1 << 20) as file:
            raft_trace = file if options.raft_trace else None
            with TemporaryDirectory(prefix="sim-") if options.rocksdb else nullcontext() as root:
                scenario = kind(
                    options.seed,
                    check_invariants=not options.no_invariants,
                    trace=True,
                    fault_s=options.fault_s,
                    raft_trace=raft_trace,
                    tablets_root=root,
                )
                return _replay(scenario, flags)
    if options.raft_trace:
        parser.error("--raft-trace needs --seed")
    started = time.monotonic()
    total = Coverage()
    for outcome in _outcomes(options, kind):
        total.add(outcome)
        if outcome.failures:
            print(report(outcome, options.fault_s) + flags, flush=True)
        elapsed = time.monotonic() - started
        print(f"\r{total.line(elapsed)}", end="", file=sys.stderr)
    print(file=sys.stderr)
    print(total.summary(time.monotonic() - started))
    return 1 if total.failed else 0


def _outcomes(options: argparse.Namespace, kind: type[Scenario]) -> Iterator[Outcome]:
    """Yield outcomes in order of completion, which with `--jobs` differs from the order of the seeds."""
    run = partial(
        run_seed,
        fault_s=options.fault_s,
        check_invariants=not options.no_invariants,
        on_rocksdb=options.rocksdb,
        aside=options.aside,
        kind=kind,
    )
    seeds = _seeds(options.seeds, options.minutes)
    if options.only_splits:
        seeds = filter(splits_shards, seeds)
    if options.jobs == 1:
        yield from map(run, seeds)
        return
    # A worker that is not forked could not import the `__main__` of a package.
    with ProcessPoolExecutor(options.jobs, get_context("fork")) as pool:
        running: set[Future[Outcome]] = set()
        for seed in seeds:
            running.add(pool.submit(_without_history, run, seed))
            while len(running) >= 2 * options.jobs:
                done, running = wait(running, return_when=FIRST_COMPLETED)
                yield from (each.result() for each in done)
        yield from (each.result() for each in as_completed(running))


def _without_history(run: Callable[[int], Outcome], seed: int) -> Outcome:
    outcome = run(seed)
    outcome.history.clear()
    return outcome


def run_seed(
    seed: int,
    fault_s: float = FAULT_PHASE_S,
    *,
    check_invariants: bool = True,
    on_rocksdb: bool = False,
    aside: bool = False,
    kind: type[Scenario] = Scenario,
) -> Outcome:
    """Run one seed. An exception in the code under test counts as a failure."""
    with TemporaryDirectory(prefix="sim-") if on_rocksdb else nullcontext() as root:
        scenario = kind(seed, check_invariants=check_invariants, fault_s=fault_s, tablets_root=root)
        if aside:
            _step_aside(scenario.world)
        gc.disable()
        try:
            return scenario.run()
        except Exception:  # noqa: BLE001 - recorded by the scenario
            return scenario.outcome()
        finally:
            del scenario
            gc.enable()
            gc.collect()


def _step_aside(world: World) -> None:
    """Yield the CPU after each event. On a kernel without preemption, a process that has waited for the disk
    would otherwise run only at the next tick, and each of its syncs would take 4 ms."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    after_event = world.after_event

    def stepped() -> None:
        after_event()
        os.sched_yield()

    world.after_event = stepped


def _replay(scenario: Scenario, flags: str) -> int:
    try:
        outcome = scenario.run()
    finally:
        print("\n".join(scenario.world.trace or []))
    print(outcome.faults, outcome.states, outcome.counts)
    if outcome.failures:
        print(report(outcome, scenario.fault_s) + flags)
    return 1 if outcome.failures else 0


def _seeds(text: str, minutes: float | None) -> Iterator[int]:
    first, _, last = text.partition("-")
    seed, end = int(first), time.monotonic() + (minutes or 0) * 60
    while time.monotonic() < end if minutes else seed <= int(last or first):
        yield seed
        seed += 1


def report(outcome: Outcome, fault_s: float) -> str:
    """The failures of a seed, and the command that replays it."""
    lines = [f"seed {outcome.seed} failed:", *(f"  {failure}" for failure in outcome.failures[:10])]
    return "\n".join([*lines, f"replay: python -m tests.sim --seed {outcome.seed} --fault-s {fault_s:g}"])


if __name__ == "__main__":
    sys.exit(main())
