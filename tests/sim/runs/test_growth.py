"""From three nodes to five and seven, and to three others; `python -m tests.sim.runs.growth` runs more
seeds."""

import pytest

from tests.sim.runs.growth import run_seed


@pytest.mark.sim_long
@pytest.mark.parametrize(
    ("seed", "is_calm"),
    [pytest.param(1, False, marks=pytest.mark.slow), (2, False), (3, False), (1, True), (2, True), (3, True)],
)
def test_a_cluster_grows_and_shrinks_to_others(seed: int, is_calm: bool) -> None:
    outcome = run_seed(seed, is_calm=is_calm)
    assert outcome.failures == []
    assert outcome.operations > 1000
    assert is_calm or outcome.kills > 5
