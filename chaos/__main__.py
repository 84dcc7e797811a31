"""`python -m chaos run`: inject faults into a cluster under load and check its guarantees.

    python -m chaos run --workload mixed --nemesis kill-leader,pause --minutes 2
    python -m chaos run --target all --nemesis all --minutes 30 --think 150
    python -m chaos check HISTORY.jsonl        check a stored history again
    python -m chaos moments                    restore random moments of a bank that was followed under faults

Exit codes: 0 nothing found and everything was tested; 1 a guarantee was violated; 7 inconclusive (a fault
without effect, too few operations, an undecided group of keys, or an unavailable target).
"""

import argparse
import asyncio
import random
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from chaos import etcd_caller, redis_caller
from chaos.catalogue import TARGETS, Target, all_faults_of, describe, faults_of, missing_for, misuse
from chaos.checkers.explain import core_of, explanation
from chaos.checkers.linearizability import check
from chaos.faults.zones import KillZone
from chaos.history import load
from chaos.report import write_report
from chaos.run import INCONCLUSIVE, OK, VIOLATION, Outcome, Plan, run
from chaos.targets.cluster import TargetError
from chaos.targets.local import CORES_MAX, LocalCluster
from chaos.workloads import WORKLOADS

USAGE = 2
START_S = 120.0
WORDS = {OK: "ok", VIOLATION: "violation", INCONCLUSIVE: "inconclusive or not done, see above"}


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    if options.command == "check":
        return _check(options.history, options.workload)
    if options.command == "list":
        print(describe())
        return OK
    if options.command == "moments":
        return _moments(options)
    if len(options.target) > 1:
        return _run_in_turn(options, list(sys.argv[1:] if arguments is None else arguments))
    return _run(options)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True)
    runs = commands.add_parser("run", help="break a cluster under load")
    runs.add_argument("--workload", choices=sorted(WORKLOADS), default="mixed")
    runs.add_argument(
        "--port", choices=("http", "etcd", "redis", "sentinel"), default="http", help="of the clients"
    )
    runs.add_argument("--nemesis", default="kill-leader,pause", help="separated by commas, or all, or none")
    runs.add_argument("--minutes", type=float, default=1.0, help="of faults")
    runs.add_argument("--target", type=_targets, default=("local",), help="separated by commas, or all")
    runs.add_argument("--nodes", type=int, default=3)
    runs.add_argument("--zones", type=_zones, default=(), metavar="A,B,C", help="given to the nodes in turn")
    runs.add_argument("--replication", type=int, choices=(1, 3, 5), help="3 by default, or 1 with one node")
    runs.add_argument(
        "--cores", type=int, choices=range(1, CORES_MAX + 1), metavar="N", help="of each of the --nodes"
    )
    runs.add_argument("--shards", type=int, default=16)
    runs.add_argument("--clients", type=int, default=16)
    runs.add_argument(
        "--think", type=float, default=0.0, metavar="MS", help="mean pause of a client between rounds"
    )
    runs.add_argument("--seed", type=int, default=None, help="of the schedule of faults; random by default")
    runs.add_argument("--fault", type=_span, default=(1.0, 6.0), metavar="A-B", help="seconds a fault lasts")
    runs.add_argument("--pause", type=_span, default=(1.0, 4.0), metavar="A-B", help="seconds between faults")
    runs.add_argument("--at-once", type=int, default=2, help="faults at the same time, at most")
    runs.add_argument("--mutant", default="", help="plant a known bug (chaos/mutants): the run must find it")
    runs.add_argument("--directory", type=Path, default=None, help="for data, logs, history and report.html")
    commands.add_parser("list", help="show every nemesis, what it does and what it needs")
    checks = commands.add_parser("check", help="check a history that an earlier run wrote")
    checks.add_argument("history", type=Path)
    checks.add_argument("--workload", choices=sorted(WORKLOADS), default="mixed", help="that made it")
    follows = commands.add_parser("moments", help="check the copies that change readers make of a bank")
    follows.add_argument("--minutes", type=float, default=2.0, help="of faults")
    follows.add_argument("--reader", action="append", help="may be repeated; all by default")
    follows.add_argument("--moments", type=int, default=50)
    follows.add_argument("--restores", type=int, default=3, help="moments that go into a real cluster")
    follows.add_argument("--seed", type=int, default=None, help="random by default")
    follows.add_argument("--directory", type=Path, default=None, help="for data, logs and the archive")
    return parser


def _targets(text: str) -> tuple[str, ...]:
    targets = ("local", "compose", "hosts") if text == "all" else tuple(text.split(","))
    if unknown := [target for target in targets if target not in TARGETS]:
        raise argparse.ArgumentTypeError(f"unknown target {', '.join(unknown)}; known: {', '.join(TARGETS)}")
    return targets


def _zones(text: str) -> tuple[str, ...]:
    if not all(zones := tuple(text.split(","))):
        raise argparse.ArgumentTypeError(f"expected names separated by commas, found {text!r}")
    return zones


def _names(options: argparse.Namespace, target: str) -> tuple[str, ...]:
    if options.nemesis == "all":
        return all_faults_of(target, options.cores, options.zones)
    return tuple(name for name in options.nemesis.split(",") if name and name != "none")


def _span(text: str) -> tuple[float, float]:
    low, _, high = text.partition("-")
    return float(low), float(high or low)


def _run(options: argparse.Namespace) -> int:
    (target_name,) = options.target
    names = _names(options, target_name)
    complaint = misuse(names, target_name, options.cores)
    if complaint := complaint or _misuse_of_port(options) or _misuse_of_shape(options, names):
        print(complaint, file=sys.stderr)
        return USAGE
    if missing := missing_for(names, target_name):
        print(f"not done: {missing}")
        return INCONCLUSIVE
    seed = random.randrange(1 << 32) if options.seed is None else options.seed
    plan = Plan(
        workload=options.workload,
        nemeses=names,
        faults_s=options.minutes * 60,
        seed=seed,
        clients=options.clients,
        port=options.port,
        fault_s=options.fault,
        pause_s=options.pause,
        at_once_max=options.at_once,
        think_s=options.think / 1000,
    )
    # Exit normally on SIGTERM, so that containers, mounts and namespaces are cleaned up.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    directory = options.directory or Path(tempfile.mkdtemp(prefix="chaos-"))
    print(f"seed {seed}, everything in {directory}", flush=True)
    try:
        outcome = _carry_out(options, target_name, names, plan, directory)
    except (TargetError, OSError) as error:
        print(f"inconclusive: the run could not be carried out\n{error}")
        return INCONCLUSIVE
    write_report(directory / "report.html", outcome)
    _print(outcome)
    print(f"report: {directory / 'report.html'}")
    return outcome.exit_code


def _moments(options: argparse.Namespace) -> int:
    # Only this run needs kvstore's own code.
    from chaos import moments

    readers = tuple(options.reader or moments.READERS)
    if not set(readers) <= moments.READERS.keys():
        print(f"unknown change reader; known: {', '.join(moments.READERS)}", file=sys.stderr)
        return USAGE
    seed = random.randrange(1 << 32) if options.seed is None else options.seed
    directory = (options.directory or Path(tempfile.mkdtemp(prefix="chaos-"))).resolve()
    print(f"seed {seed}, everything in {directory}", flush=True)
    asked = moments.Options(directory, seed, options.minutes * 60, readers, options.moments, options.restores)
    try:
        wrong = moments.run(asked)
    except (TargetError, OSError) as error:
        print(f"inconclusive: the run could not be carried out\n{error}")
        return INCONCLUSIVE
    print("\n".join([*wrong, WORDS[VIOLATION if wrong else OK]]))
    return VIOLATION if wrong else OK


def _misuse_of_port(options: argparse.Namespace) -> str | None:
    port, workload = options.port, options.workload
    if port == "http":
        return f"the workload {workload} needs --port redis" if workload in ("queue", "group") else None
    if workload not in (possible := (etcd_caller if port == "etcd" else redis_caller).WORKLOADS):
        return f"--port {port} cannot run {workload}; use --workload {' or '.join(possible)}"
    if "compose" in options.target:
        return f"the target compose has no {port} ports; use --target local or hosts"
    return None


def _misuse_of_shape(options: argparse.Namespace, names: Sequence[str]) -> str | None:
    if "compose" in options.target and (options.zones or options.replication):
        return "the target compose cannot have --zones or --replication; use --target local or hosts"
    if (needed := max(options.replication or 1, len(options.zones))) > options.nodes:
        return f"--replication and --zones need --nodes {needed} or more, found {options.nodes}"
    return f"--zones is needed for {KillZone.kind}" if KillZone.kind in names and not options.zones else None


def _carry_out(
    options: argparse.Namespace, target_name: str, names: tuple[str, ...], plan: Plan, directory: Path
) -> Outcome:
    with Target(
        target_name,
        directory,
        names,
        options.nodes,
        options.shards,
        options.mutant,
        plan.port,
        options.cores,
        options.zones,
        options.replication,
    ) as target:
        target.cluster.start()
        target.cluster.wait_until_served(START_S)
        if isinstance(target.cluster, LocalCluster) and options.cores:
            target.cluster.wait_for_cores(START_S * options.cores)
        nemeses = target.nemeses(names, random.Random(plan.seed))
        return asyncio.run(run(target.cluster, plan, nemeses, directory / "history.jsonl", _say))


def _run_in_turn(options: argparse.Namespace, arguments: list[str]) -> int:
    """Repeat the run on each target, in a separate process and with the faults that the target supports."""
    directory = options.directory or Path(tempfile.mkdtemp(prefix="chaos-"))
    codes = {}
    for target in options.target:
        own = [name for name in _names(options, target) if name in faults_of(target)]
        command = [sys.executable, "-m", "chaos", *arguments, "--target", target]
        command += ["--nemesis", ",".join(own) or "none", "--directory", str(directory / target)]
        print(f"== {target}", flush=True)
        codes[target] = subprocess.run(command, check=False).returncode
    print("==")
    for target, code in codes.items():
        print(f"{target}: {WORDS.get(code, f'ended with {code}')}")
    return next((code for code in (VIOLATION, INCONCLUSIVE) if code in codes.values()), max(codes.values()))


def _say(text: str) -> None:
    print(f"  {text}", flush=True)


def _print(outcome: Outcome) -> None:
    for text in (*outcome.wrong, *outcome.reasons):
        print(text)
    text = ", ".join(f"{name} {count}" for name, count in outcome.successes.items())
    print(
        f"{outcome.word}: {len(outcome.history)} operations, {len(outcome.faults)} faults; succeeded: {text}"
    )


def _check(path: Path, workload: str) -> int:
    history = load(path)
    verdict = check(history)
    for violation in verdict.violations:
        print(f"keys {', '.join(violation.keys)}: not linearizable")
        print(explanation(core_of(violation)))
    wrong = WORKLOADS[workload]().check(history)
    for text in wrong:
        print(text)
    for keys in verdict.undecided:
        print(f"keys {', '.join(keys[:3])}: not decided within the budget")
    valid = False if wrong else verdict.valid
    print(f"{verdict.operations} operations on {verdict.partitions} groups of keys: valid={valid}")
    return {True: OK, False: VIOLATION, None: INCONCLUSIVE}[valid]


if __name__ == "__main__":
    sys.exit(main())
