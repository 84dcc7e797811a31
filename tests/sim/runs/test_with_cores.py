"""Machines with several cores under load and faults; `python -m tests.sim --cores` runs more seeds."""

import pytest

from tests.sim.__main__ import run_seed
from tests.sim.runs.with_cores import WithCores


@pytest.mark.slow
def test_machines_change_their_cores_under_load_and_faults() -> None:
    """In this seed a damaged identity kept its core unused, even after its node was removed."""
    outcome = run_seed(2, kind=WithCores)
    assert outcome.failures == []
    assert outcome.acknowledged > 100
    assert outcome.faults["cores changed"]
