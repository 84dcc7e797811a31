import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.shares import few

ROOT = Path(__file__).resolve().parents[3]
MUTANTS = ROOT / "chaos" / "mutants"
NAMES = (
    "reads-without-quorum",
    "reads-anywhere",
    "elects-anyone",
    "acknowledged-by-one",
    "retries-run-again",
    "acknowledged-before-sync",
    "states-differ",
    "syncs-do-nothing",
)


@pytest.mark.parametrize("name", few(NAMES, 2))
@pytest.mark.always
def test_a_bug_finds_what_it_replaces(name: str) -> None:
    plant = f"import sitecustomize; sitecustomize.MUTANTS[{name!r}]()"
    subprocess.run([sys.executable, "-c", plant], check=True, env={"PYTHONPATH": f"{MUTANTS}:{ROOT}"})
