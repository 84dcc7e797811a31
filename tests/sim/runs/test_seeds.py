"""Whole clusters under random faults: a few seeds by default, many behind `-m sim_long`.

A failure prints the command that replays it. Add its seed to `CORPUS`, with a description of the bug.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.checks.coverage import FAKES, Coverage
from tests.sim.faults.drawn import ALL_STAGED, EVERYWHERE
from tests.sim.faults.staged import STAGED_SPLITS
from tests.sim.runs.aim import Aim
from tests.sim.runs.scenario import FAULT_PHASE_S, SHORT_FAULT_PHASE_S, Scenario
from tests.support.shares import always, few_slow

ROOT = Path(__file__).parents[3]

CORPUS = {
    2: "a repeated frame of a forwarded write without identity was a second write",
    7: "a write queued during a hand-over was sent back into the same queue for ever",
    10: "the retry of a check returned the verdict of one policy under the name of another",
    17: "a key was attached to the revoked generation of a re-granted lease, and was deleted with it",
    43: "a key was attached to a lease that a client had already seen end",
    67: "a lease read showed less than a follower had shown, for the leader's disk was slow",
    273: "a leader that woke from a pause restamped an old round and so gave itself a lease",
    163: "a lock just granted was withdrawn by an attempt that had come before",
    219: "a follower long cut off had a clock ahead of its leader's, and led: a lock ended early",
    1489: "a snapshot was dropped as unused while its receiver waited for its pace: a shard stalled",
    1737: "a killed process left its identity to the page cache, and the next one's power cut took it",
}
"""Seeds that once failed. Any change of the product alters a seed's run, so each bug has its own test too."""
FULL_LENGTH_CORPUS = {
    297: "the simulator's pauses of apply held a new voter to the pace of the clients, so its move was late",
    562: "a jump of the leader's clock hid the time on a slow link from the age of a stale read",
    754: "the simulated network repeated a forwarded write to its receiver's next process",
    779: "the verdict came while a snapshot of 20 MB was still being fetched at its limit of 100 kB/s",
    1017: "the simulator's pauses of apply kept two new replicas from applying their own promotions",
    1190: "a lasting fault made the majority need a voter that still fetched four snapshots at 100 kB/s",
    1657: "the verdict came before a slow watch could read a snapshot that was just installed",
    1821: "the wait for a change ignored that four copies of the meta shard share a limit of 100 kB/s",
    1823: "the wait for a drained node ignored that its 16.5 MB take 165 s at that limit",
    1387015: "a clock that a follower had logged and then corrected was taken for a date that was set back",
    4164009: "the simulator's pauses of apply kept a new replica from catching up",
    4164095: "undated appends made a stale read seem younger",
    4164493: "a fault gave a voter its vote back after the balancer had planned without it",
    1769661242: "39 empty entries of elections, evicted but not flushed, counted as a log in memory",
}
"""Seeds that once failed with the whole fault phase."""
RARE = (82, 84, 89, 607, 833)
"""Seeds that reach what 1 to 50 do not: a changed or rebuilt group, a damaged replica, a full disk."""
RARE_STATES = {
    "replica rebuilt": "rot",
    "joint configuration": "members",
    "disk full": "disk_full",
    "leader changed under a snapshot": "late_snapshot",
}
"""States that few seeds reach, each with the fault that leads to it. A change of the product may turn all
`SEEDS` away from one. Then runs with only that fault reach it."""
SEEDS = sorted({*range(1, 51), *CORPUS, *RARE})
QUICK_SEEDS = (7,)
"""The seeds of the default suite. They run again with `-m sim_long`."""

LONG_SEEDS, SEEDS_PER_TEST = 2000, 10


@pytest.fixture(scope="module")
def coverage() -> Coverage:
    return Coverage()


@pytest.mark.parametrize("seed", QUICK_SEEDS)
def test_a_few_seeds_hold(seed: int) -> None:
    outcome = run_seed(seed, SHORT_FAULT_PHASE_S)
    assert not outcome.failures, report(outcome, SHORT_FAULT_PHASE_S)


@pytest.mark.sim_long
@pytest.mark.parametrize("seed", [always(each) if each in CORPUS else each for each in SEEDS])
def test_seed_holds(seed: int, coverage: Coverage) -> None:
    outcome = run_seed(seed, SHORT_FAULT_PHASE_S)
    coverage.add(outcome)
    assert not outcome.failures, report(outcome, SHORT_FAULT_PHASE_S)
    # Where a rolling upgrade runs beside the faults, some node is down for most of a short seed.
    assert outcome.acknowledged > 50, "hardly anything was served"


@pytest.mark.sim_long
def test_seeds_reach_what_they_are_for(coverage: Coverage) -> None:
    if coverage.seeds < len(SEEDS):
        pytest.skip("needs the seeds before it")
    # A short seed has only a few faults, so chance leaves some kinds out.
    undrawn = {name: name for name in coverage.never() if name in (*EVERYWHERE, *ALL_STAGED)}
    for name, fault in (RARE_STATES | undrawn).items():
        for seed in range(1, 21):
            if name not in coverage.never():
                break
            aim = Aim(faults=(fault,), clients=("registers",))
            outcome = Scenario(seed, fault_s=aim.fault_s, aim=aim).run()
            coverage.add(outcome)
            assert not outcome.failures, (seed, aim)
    assert coverage.never() == [], "faults and states that no seed came to"
    assert coverage.acknowledged > 0.5 * coverage.operations


@pytest.mark.slow
def test_seeds_can_draw_every_fault() -> None:
    """Those of splits get their weight only while a split is under way."""
    drawn = {kind for seed in SEEDS for kind, weight in Scenario(seed).faults.weights.items() if weight}
    assert {*EVERYWHERE, *ALL_STAGED} - drawn == {*STAGED_SPLITS}


@pytest.mark.parametrize("seed_count_min", few_slow([1, 3], 1))
def test_watches_of_several_keys_get_every_change_through_faults(
    seed_count_min: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "tests.sim.clients.watch_clients.TARGETS", ("key=k0&key=k1&key=k2&key=count-a", "key=k1&key=k3")
    )
    is_judged = False
    for seed in 1, 2, 3:
        if seed <= seed_count_min or not is_judged:
            outcome = run_seed(seed, SHORT_FAULT_PHASE_S)
            assert outcome.failures == []
            is_judged |= (
                bool(outcome.states.get("change watched")) and "watches_not_judged" not in outcome.counts
            )
    assert is_judged


def test_the_command_runs_seeds_in_several_processes() -> None:
    command = [sys.executable, "-m", "tests.sim", "--holders", "--seeds", "1-2", "--jobs", "2"]
    done = subprocess.run(command, check=True, capture_output=True, cwd=ROOT, text=True)
    assert "2 seeds, 0 failed" in done.stdout


def test_every_module_of_a_node_runs_here_or_is_listed_as_replaced() -> None:
    """Lists the modules in a fresh process, into which no other test has imported anything."""
    listing = (
        "import pkgutil, sys, kvstore, tests.sim.runs.through_etcd, tests.sim.runs.through_redis\n"
        "from kvstore.ports.redis.service import service, sweeps, vacuuming  # A node imports these late.\n"
        "import kvstore.node.telemetry.queues  # Only a scrape needs it.\n"
        "for module in pkgutil.walk_packages(kvstore.__path__, 'kvstore.'):\n"
        "    if module.name not in sys.modules: print(module.name)"
    )
    found = subprocess.run([sys.executable, "-c", listing], check=True, capture_output=True, cwd=ROOT)
    programs = ("apps", "backup", "backup_format", "rules.caches", "cli", "client", "gateway", "testing")
    elsewhere = tuple(f"kvstore.{each}" for each in (*programs, "base.signatures"))
    missing = {name for name in found.stdout.decode().split() if not name.startswith(elsewhere)}
    listed = {name for names in FAKES.values() for name in names}
    assert missing <= listed
    loaded_but_unused = {"kvstore.files.OsFiles", "kvstore.store.engine.gaps", "kvstore.store.engine.rocks"}
    assert listed - missing == loaded_but_unused


def _trace(seed: int, hash_seed: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "tests.sim", "--seed", str(seed), "--fault-s", "3"],
        cwd=ROOT,
        env=os.environ | {"PYTHONHASHSEED": str(hash_seed)},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )


@pytest.mark.slow
def test_same_seed_same_trace_in_any_process() -> None:
    """Even with another PYTHONHASHSEED, which changes the order of sets of strings."""
    runs = [_trace(seed, hash_seed) for seed, hash_seed in ((3, 1), (3, 2), (4, 1))]
    traces = [run.communicate()[0].decode().splitlines() for run in runs]
    assert [run.returncode for run in runs] == [0, 0, 0]
    first, again, other = traces
    difference = next((pair for pair in zip(first, again, strict=False) if pair[0] != pair[1]), None)
    assert difference is None, f"the runs part before: {difference}"
    assert first == again
    assert sum(" ends as " in line for line in first) > 1, "final states are part of the trace"
    assert len({line.split()[1] for line in first[:-1]}) > 10, "so is everything that was said"
    assert first[-3:] != other[-3:]


@pytest.mark.parametrize("seed", [always(each) for each in FULL_LENGTH_CORPUS])
def test_a_seed_that_once_failed_holds_at_full_length(seed: int) -> None:
    outcome = run_seed(seed)
    assert not outcome.failures, report(outcome, FAULT_PHASE_S)


@pytest.mark.sim_long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(1, LONG_SEEDS + 1, SEEDS_PER_TEST))
def test_many_seeds_hold(first: int) -> None:
    failed = []
    for seed in range(first, first + SEEDS_PER_TEST):
        outcome = run_seed(seed)
        if outcome.failures:
            failed.append(report(outcome, FAULT_PHASE_S))
    assert not failed, "\n".join(failed)
