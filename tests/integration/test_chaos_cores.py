"""Machines with several cores, with real processes under faults."""

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.faults.cores import CORE_NEMESES
from chaos.run import OK
from chaos.targets.local import PROJECT

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(600)]


def test_nothing_is_lost_when_nodes_and_supervisors_die(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "chaos", "run", "--cores", "2", "--nemesis", ",".join(CORE_NEMESES)]
    command += ["--shards", "2", "--think", "50", "--minutes", "0.4", "--fault", "0.5", "--pause", "0.5"]
    command += ["--at-once", "1", "--directory", str(tmp_path)]
    done = subprocess.run(command, cwd=PROJECT, check=False, stdout=subprocess.PIPE, text=True)
    assert done.returncode == OK, done.stdout
