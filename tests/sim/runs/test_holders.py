"""Seeds in which holders live or die while the store has troubles."""

from functools import partial

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.runs.aim import Aim
from tests.sim.runs.holders.scenario import Holders
from tests.sim.runs.scenario import FAULT_PHASE_S, SHORT_FAULT_PHASE_S
from tests.support.shares import few


@pytest.mark.parametrize(
    ("role", "counted"),
    [
        ("living", "holds kept"),
        ("python", "holds reported as lost"),
        ("block", "looks into a block after its loss"),
        ("dead", "dead holders"),
        ("hung", "hung programs"),
        ("patient", "queues served in order"),
        ("impatient", "queues of callers that gave up"),
        pytest.param("very_patient", "queues served in order", marks=pytest.mark.slow),
    ],
)
def test_a_role_goes_through_a_lost_majority(role, counted):
    aim = Aim(faults=("lost_majority",), clients=(role,), nodes=3)
    outcome = run_seed(1, SHORT_FAULT_PHASE_S, kind=partial(Holders, aim=aim))
    assert not outcome.failures
    assert outcome.faults["lost_majority"]
    assert outcome.counts[counted]


@pytest.mark.always
@pytest.mark.parametrize(
    "seed", few([1, 2, 3, 4, 5, 1067, 1186, 1187, 870109, 870145, 880166, 9100180, 9200010, 9300036], 1)
)
def test_the_living_keep_their_holds_and_the_dead_lose_them(seed):
    outcome = run_seed(seed, kind=Holders)
    assert not outcome.failures, report(outcome, FAULT_PHASE_S) + " --holders"


@pytest.mark.slow
def test_a_seed_replays_exactly():
    first, second = (run_seed(2, SHORT_FAULT_PHASE_S, kind=Holders) for _ in range(2))
    assert first == second
