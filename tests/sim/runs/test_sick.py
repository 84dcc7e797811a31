"""Seeds with one lasting fault. The replays of planted bugs run those of most other faults."""

from functools import partial

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.runs.aim import Aim
from tests.sim.runs.scenario import FAULT_PHASE_S
from tests.sim.runs.sick import Sick

SLOW = ("hung_node", "hung_disk", "cut_off_node", "slow_apply")


@pytest.mark.parametrize(
    "fault", ["broken_pair", *(pytest.param(each, marks=pytest.mark.slow) for each in SLOW)]
)
def test_ready_nodes_serve_everything_under_a_lasting_fault(fault):
    outcome = run_seed(2, kind=partial(Sick, aim=Aim(faults=(fault,))))
    assert not outcome.failures, report(outcome, FAULT_PHASE_S) + f" --sick --fault {fault}"
    assert outcome.counts["checkups"] >= 4, "hardly any node was examined"


@pytest.mark.slow
@pytest.mark.always
def test_three_senders_of_snapshots_share_a_thin_link_without_waste():
    assert not run_seed(1094, kind=partial(Sick, aim=Aim(faults=("lagging_node",)))).failures


@pytest.mark.slow
@pytest.mark.always
def test_a_decision_arrives_although_the_links_of_its_relay_went_silent_too():
    assert not run_seed(6199, kind=partial(Sick, aim=Aim(faults=("silent_connections",)))).failures


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4163928, 4163935])
@pytest.mark.always
def test_a_transaction_that_a_write_queue_refuses_succeeds_when_retried(seed):
    assert not run_seed(seed, kind=Sick).failures


@pytest.mark.slow
@pytest.mark.always
def test_a_small_budget_for_the_kept_log_makes_no_snapshot_begin_again():
    assert not run_seed(11000014, kind=Sick).failures


@pytest.mark.slow
@pytest.mark.always
def test_a_transaction_that_a_slow_disk_has_held_up_reports_no_conflict():
    assert not run_seed(18100021, kind=Sick).failures
