"""Chaos runs find planted bugs, three on each target. Without this, a clean run would prove nothing.

Run with `pytest -m chaos tests/integration/test_mutants.py`. Targets that are not available are skipped.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.catalogue import missing_for
from chaos.run import OK, VIOLATION
from chaos.targets.local import PROJECT
from tests.support.image import built_image

ATTEMPTS = 3
"""Faults and load are random, so finding a bug may take more than one run."""

BUGS = [
    ("local", "retries-run-again", "kill-leader,pause", "counter", "2-5"),
    ("local", "reads-anywhere", "pause", "register", "2-5"),
    ("local", "acknowledged-before-sync", "power", "mixed", "0.5-1"),
    ("local", "entries-survive-the-term", "pause", "cache", "2-5"),
    ("local", "holds-do-not-exclude", "kill-leader", "jobs", "2-5"),
    ("local", "slots-are-not-compared", "kill-leader", "schedules", "2-5"),
    ("local", "refused-writes-are-sent", "kill-leader", "burst", "2-5"),
    ("local", "ranges-are-not-locked", "kill-leader", "seats", "2-5"),
    ("hosts", "reads-without-quorum", "cut-leader", "register", "3-5"),
    ("hosts", "acknowledged-by-one", "cut-leader", "mixed", "3-5"),
    ("hosts", "retries-run-again", "partition,flap", "counter", "2-5"),
    ("compose", "retries-run-again", "kill,pause", "counter", "2-5"),
    ("compose", "reads-anywhere", "pause,unplug", "register", "2-5"),
    ("compose", "acknowledged-by-one", "isolate", "mixed", "3-5"),
]
SIGNS = {"jobs": "has two holders", "schedules": "was put twice", "seats": "write skew"}

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]


def run(
    target: str,
    nemesis: str,
    workload: str,
    fault: str,
    directory: Path,
    mutant: str = "",
    port: str = "http",
) -> tuple[int, str]:
    command = [sys.executable, "-m", "chaos", "run", "--target", target, "--nemesis", nemesis]
    command += ["--workload", workload, "--fault", fault, "--minutes", "0.5", "--directory", str(directory)]
    command += ["--think", "10", "--mutant", mutant, "--port", port]
    variables = os.environ | ({"KVSTORE_IMAGE": built_image()} if target == "compose" else {})
    done = subprocess.run(command, cwd=PROJECT, env=variables, check=False, stdout=subprocess.PIPE, text=True)
    print(done.stdout)
    return done.returncode, done.stdout


@pytest.mark.parametrize(("target", "mutant", "nemesis", "workload", "fault"), BUGS)
def test_a_planted_bug_is_found(
    target: str, mutant: str, nemesis: str, workload: str, fault: str, tmp_path: Path
) -> None:
    missing = missing_for(nemesis.split(","), target)
    if missing:
        pytest.skip(missing)
    codes, sign = [], SIGNS.get(workload, "not linearizable")
    for attempt in range(ATTEMPTS):
        code, output = run(target, nemesis, workload, fault, tmp_path / str(attempt), mutant)
        codes.append(code)
        # The history must reveal the bug: a cluster that merely breaks down does not test the checker.
        if code == VIOLATION and sign in output:
            return
    pytest.fail(f"{mutant} was not found; the runs ended with {codes}")


@pytest.mark.parametrize(
    ("mutant", "workload", "sign"),
    [
        ("reads-anywhere", "register", "not linearizable"),
        ("etcd-watches-begin-late", "watch", "watcher "),
        *(("", workload, "ok: ") for workload in ("register", "counter", "watch")),
    ],
)
def test_runs_through_the_etcd_port_find_the_planted_bugs_and_nothing_else(
    mutant: str, workload: str, sign: str, tmp_path: Path
) -> None:
    code, output = run("local", "kill-leader,pause", workload, "2-5", tmp_path, mutant, port="etcd")
    assert code == (VIOLATION if mutant else OK)
    assert sign in output


@pytest.mark.parametrize(
    ("mutant", "workload", "sign"),
    [
        ("reads-anywhere", "register", "not linearizable"),
        *(("", workload, "ok: ") for workload in ("register", "counter", "queue")),
    ],
)
def test_runs_through_the_redis_port_find_the_planted_bugs_and_nothing_else(
    mutant: str, workload: str, sign: str, tmp_path: Path
) -> None:
    code, output = run("local", "kill-leader,pause", workload, "2-5", tmp_path, mutant, port="redis")
    assert code == (VIOLATION if mutant else OK)
    assert sign in output


def test_replicas_that_differ_are_found_although_all_answers_are_right(tmp_path: Path) -> None:
    code, output = run("local", "kill-leader", "register", "2-5", tmp_path, "states-differ")
    assert code == VIOLATION
    assert "the state on" in output


@pytest.mark.parametrize("target", ["local", "hosts", "compose"])
def test_the_same_runs_find_nothing_without_a_bug(target: str, tmp_path: Path) -> None:
    for number, (where, _, nemesis, workload, fault) in enumerate(BUGS):
        if where == target:
            missing = missing_for(nemesis.split(","), target)
            if missing:
                pytest.skip(missing)
            assert run(target, nemesis, workload, fault, tmp_path / str(number))[0] == OK
