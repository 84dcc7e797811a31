"""Bit rot in real files during moves, splits and backups, and logs that are read back from them."""

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.run import OK
from chaos.targets.local import PROJECT

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]


@pytest.mark.parametrize("nemeses", ["flip-bits,resize,split", "wrong-value", "away,kill-leader", "old-disk"])
def test_the_cluster_returns_to_three_intact_copies(tmp_path: Path, nemeses: str) -> None:
    command = [sys.executable, "-m", "chaos", "run", "--nemesis", nemeses, "--shards", "2"]
    command += ["--think", "150", "--minutes", "2", "--directory", str(tmp_path)]
    done = subprocess.run(command, cwd=PROJECT, check=False, stdout=subprocess.PIPE, text=True)
    assert done.returncode == OK, done.stdout
