"""Seeds in which disks are set back to older copies."""

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.runs.rollback import Rollback
from tests.sim.runs.scenario import FAULT_PHASE_S
from tests.support.shares import always


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 4, always(17100136)])
def test_no_write_is_lost_when_a_disk_is_set_back(seed):
    outcome = run_seed(seed, kind=Rollback)
    assert not outcome.failures, report(outcome, FAULT_PHASE_S) + " --rollback"
    assert outcome.faults.keys() & {"disk copied back", "disk rolled back"}
