"""Seeds whose clients use the etcd port.

Calls of the etcd port are linearizable, and its watches get every change once.
"""

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.runs.scenario import FAULT_PHASE_S, SHORT_FAULT_PHASE_S
from tests.sim.runs.through_etcd import ThroughEtcd


@pytest.mark.parametrize(
    ("seed", "fault_s"),
    [
        (2, SHORT_FAULT_PHASE_S),
        *(pytest.param(seed, SHORT_FAULT_PHASE_S, marks=pytest.mark.slow) for seed in (1, 5)),
        *(pytest.param(seed, FAULT_PHASE_S, marks=pytest.mark.sim_long) for seed in range(1, 101)),
    ],
)
def test_histories_of_the_etcd_port_pass_the_checkers(seed, fault_s):
    outcome = run_seed(seed, fault_s, kind=ThroughEtcd)
    assert not outcome.failures, report(outcome, fault_s) + " --etcd"
    assert outcome.counts["etcd_events"] > 10, "hardly anything was written and watched"
