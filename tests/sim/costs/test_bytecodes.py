"""Each feature adds a little to the path of every write. This makes that visible."""

import subprocess
import sys

import pytest

from tests.support.pages import ROOT

BYTECODES_MAX = 20_300


@pytest.mark.slow
@pytest.mark.always
def test_a_lone_put_stays_within_its_bytecodes():
    """It counts in another process, because pytest rewrites the package's asserts. A count far below the
    bound has missed the put, or calls for a lower bound."""
    command = [sys.executable, "-m", "tests.sim.costs.bytecodes"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert 0.95 * BYTECODES_MAX < int(lines[0].split()[0]) <= BYTECODES_MAX, "\n".join(lines[:20])
