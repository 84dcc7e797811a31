"""Seeds whose clients use the etcd port.

Calls of the etcd port are linearizable, and its watches get every change once.
"""

from random import Random
from unittest.mock import patch

import pytest

from chaos.checkers.linearizability import check
from chaos.history import History
from kvstore.node.replication.routing import forwarded_gets
from tests.sim.__main__ import report, run_seed
from tests.sim.clients.etcd_clients import EtcdClient
from tests.sim.runs.scenario import FAULT_PHASE_S, SHORT_FAULT_PHASE_S
from tests.sim.runs.through_etcd import ThroughEtcd
from tests.sim.stages.resizing import begin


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


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(3, 5), (5, 3)])
def test_so_they_do_while_the_voters_change_and_followers_forward_gets(before, after):
    script, history, voter_counts = begin(nodes=5, replication=before), History(), set()
    script.run(1.5)
    clients = [EtcdClient(script.cluster, n, history, Random(n), ["k", "count"]) for n in range(5)]
    answers_to = forwarded_gets.answers_to

    def counting(packed, leader):
        if answers := answers_to(packed, leader):
            voter_counts.add(len(leader.core.configuration.voters))
        return answers

    with patch.object(forwarded_gets, "answers_to", counting):
        for client in clients:
            client.ask_next()
        script.run_until(lambda: before in voter_counts, 10, "a get is forwarded")
        script.set_cluster(replication=after, force=True)
        script.run_until(lambda: after in voter_counts, 60, "a get is forwarded among the new voters")
        script.part(script.leader())
        script.run(3)
    verdict = check(history.operations)
    assert not any([verdict.violations, verdict.undecided, *(client.check() for client in clients)])
