"""Shards split and a cluster grows from one node, with real processes under faults.

Run with `pytest -m chaos tests/integration/test_chaos_splits.py`.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.catalogue import missing_for
from chaos.run import OK
from chaos.targets.local import PROJECT

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("target", "nemesis", "nodes", "minutes"),
    [("local", "split,kill-leader,pause", 3, 1), ("hosts", "grow,kill,partition", 1, 3)],
)
def test_nothing_is_lost_doubled_or_missed(
    target: str, nemesis: str, nodes: int, minutes: int, tmp_path: Path
) -> None:
    if missing := missing_for(nemesis.split(","), target):
        pytest.skip(missing)
    command = [sys.executable, "-m", "chaos", "run", "--target", target, "--nemesis", nemesis]
    command += ["--nodes", str(nodes), "--shards", "1", "--workload", "together", "--think", "100"]
    command += ["--minutes", str(minutes), "--directory", str(tmp_path)]
    done = subprocess.run(command, cwd=PROJECT, check=False, stdout=subprocess.PIPE, text=True)
    assert done.returncode == OK, done.stdout
