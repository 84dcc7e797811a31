"""Seeds of the bad day (`bad_day/scenario.py`).

A recovery uses the best copy on any survivor, and deletes no replica.
"""

import pytest

from tests.sim.__main__ import run_seed
from tests.sim.runs.bad_day.scenario import BadDay


@pytest.mark.parametrize(
    "seed", [1, 2, *(pytest.param(each, marks=pytest.mark.slow) for each in range(3, 13))]
)
def test_nothing_that_survived_is_lost(seed: int) -> None:
    assert run_seed(seed, kind=BadDay).failures == []
