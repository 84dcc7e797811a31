"""Machines with several cores under load and faults; `python -m tests.sim --cores` runs more seeds."""

from functools import partial

import pytest

from tests.sim.__main__ import run_seed
from tests.sim.runs.with_cores import WithCores

pytestmark = pytest.mark.slow


def test_machines_change_their_cores_under_load_and_faults() -> None:
    """In this seed a damaged identity kept its core unused, even after its node was removed."""
    outcome = run_seed(2, kind=partial(WithCores, rolls_back=False))
    assert outcome.failures == []
    assert outcome.acknowledged > 100
    assert outcome.faults["cores changed"]
    assert outcome.faults["core damaged"]


def test_a_machine_with_several_cores_is_set_back_to_an_older_disk() -> None:
    outcome = run_seed(2, kind=partial(WithCores, rolls_back=True))
    assert outcome.failures == []
    assert outcome.acknowledged > 100
    assert outcome.faults["disk rolled back"]
