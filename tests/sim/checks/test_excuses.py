"""Each excuse of a checker covers the harmless state that it is for, and nothing more."""

from random import Random

import pytest

from kvstore.levels import OLDEST
from kvstore.node.features import SUPPORTED
from kvstore.raft.core import Core
from kvstore.raft.membership import Change
from kvstore.types import NodeId, node_of
from tests.sim.checks.idle import Idle
from tests.sim.runs.aim import Aim
from tests.sim.runs.scenario import REST_S, Scenario
from tests.sim.stages.script import N1, SHARD, Script


@pytest.mark.parametrize(("level", "is_excused"), [(OLDEST, True), (SUPPORTED, False)])
def test_a_shard_may_be_down_only_for_an_upgrade(level: int, is_excused: bool) -> None:
    script = Script(nodes=1, level=level)
    script.start()
    idle = Idle(script, Random(1))
    idle.begin()
    script.run(1.0)
    script.kill(N1)
    script.run(REST_S - 2.0)
    script.cluster.machines[N1].supported = SUPPORTED
    script.start()
    assert idle.check() == ([] if is_excused else [f"life of a key in idle shard {SHARD} ended too soon"])


@pytest.mark.parametrize(("planned_count", "is_excused"), [(2, True), (3, False), (None, False)])
def test_a_demoted_voter_may_leave_only_if_fewer_nodes_are_planned_without_it(
    planned_count: int | None, is_excused: bool
) -> None:
    script = Script()
    script.start()
    script.lead(N1, SHARD)
    node = script.process(N1).node
    replica = node.host.replicas[SHARD]
    voter = next(each for each in replica.core.configuration.voters if each != replica.me)
    if planned_count:
        others = [name for name in (*script.cluster.node_ids(), NodeId("n4")) if name != node_of(voter)]
        node.replication.desired_nodes = lambda shard: others[:planned_count]
    for change in Change(learners=(voter,)), Change(voters=(voter,)), Change(removed=(voter,)):
        replica.core.propose_configuration(change)
        node.host.mark_dirty(replica)
        script.run(0.1)
    complaint = f"{voter} has left shard {SHARD}, and nobody votes in its place"
    assert script.violations == ([] if is_excused else [complaint])


@pytest.mark.parametrize("idle_methods", [(), ("compact",), ("compact", "evict")], ids=str)
def test_flushed_entries_may_stay_neither_in_memory_nor_in_the_log(idle_methods, monkeypatch) -> None:
    for name in idle_methods:
        monkeypatch.setattr(Core, name, lambda self, index: None)
    aim = Aim(faults=(), clients=("registers",), nodes=1, keeps_little=True)
    failures = Scenario(1, fault_s=aim.fault_s, aim=aim).run().failures
    assert any("keeps too long a log" in each for each in failures) == bool(idle_methods), failures
