"""Seeds in which a member catches up while the writes go on."""

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.runs.away import Away
from tests.sim.runs.scenario import FAULT_PHASE_S


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "state"), [(1, "entries read to send"), (4, "snapshot installed")])
def test_a_member_catches_up_with_at_most_one_snapshot_for_each_shard(seed, state):
    outcome = run_seed(seed, kind=Away)
    assert not outcome.failures, report(outcome, FAULT_PHASE_S) + " --away"
    assert outcome.states.get(state)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [13500019, 13500023, 13500038])
def test_deferred_applying_and_the_entries_of_one_tick_do_not_count_as_lag(seed):
    outcome = run_seed(seed, kind=Away)
    assert not outcome.failures, report(outcome, FAULT_PHASE_S) + " --away"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [22510039, 22510137])
def test_a_node_that_restarts_twice_still_has_what_an_absent_member_lacks(seed):
    outcome = run_seed(seed, kind=Away)
    assert not outcome.failures, report(outcome, FAULT_PHASE_S) + " --away"
