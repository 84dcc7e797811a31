"""Nodes join, are removed or are replaced, and at each step some node dies, briefly or permanently.

The steps of single replicas are in `test_moves.py` and `test_rebuild.py`.
"""

from collections.abc import Callable
from random import Random
from typing import NamedTuple

import pytest

from kvstore.node.meta.cluster_map import DRAINING, MEMBER, REMOVED
from kvstore.types import META_SHARD, NodeId, node_of
from tests.sim.checks.at_rest import desired_nodes_of, unrest
from tests.sim.runs.growth import quick
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.operator import Operator
from tests.support.shares import few, few_rows

N4, N5, N6 = NodeId("n4"), NodeId("n5"), NodeId("n6")
STEP_S, END_S = 60.0, 180.0

type Step = Callable[[Script], bool]


# ---- looking inside


def state_of(script: Script, node: NodeId) -> str | None:
    maps = [process.node.cluster_map for process in script.cluster.processes.values()]
    record = max(maps, key=lambda each: each.revision).nodes.get(node)
    return None if record is None else record.state


def desired_count(script: Script, node: NodeId) -> int:
    return sum(node in nodes for nodes in desired_nodes_of(script.cluster).values())


def members_at(script: Script, node: NodeId, *, voting: bool = True) -> int:
    """How many shards have a voter (or a learner) on the node, by their committed configurations."""
    count = 0
    for shard in desired_nodes_of(script.cluster):
        leader = script.cluster.leader_of(shard)
        if leader is not None:
            configuration = leader.node.host.replicas[shard].core.configuration
            members = configuration.voters if voting else configuration.learners
            count += node in map(node_of, members)
    return count


def has_learners(script: Script) -> bool:
    return any(members_at(script, node, voting=False) for node in script.cluster.machines)


# ---- the changes


class Change(NamedTuple):
    subject: NodeId
    begin: Callable[[Script, Operator], None]
    steps: dict[str, Step]


def stay_away(script: Script, _operator: Operator) -> None:
    script.kill(N3)


CHANGES = {
    "join": Change(
        N6,
        lambda script, operator: operator.join(N6),
        {
            "its directory is made": lambda script: N6 in script.cluster.joining,
            "its name is taken": lambda script: state_of(script, N6) is not None,
            "it has started": lambda script: N6 in script.cluster.processes,
            "it is a member": lambda script: state_of(script, N6) == MEMBER,
            "a replica is desired there": lambda script: desired_count(script, N6) > 0,
            "a replica comes": lambda script: members_at(script, N6, voting=False) > 0,
            "a replica votes": lambda script: members_at(script, N6) > 0,
        },
    ),
    "removal": Change(
        N3,
        lambda script, operator: operator.remove(N3),
        {
            "it is to go": lambda script: state_of(script, N3) == DRAINING,
            "a replica is desired elsewhere": lambda script: desired_count(script, N3) < 3,
            "a replica comes elsewhere": has_learners,
            "nothing is desired there": lambda script: desired_count(script, N3) == 0,
            "nothing is there": lambda script: members_at(script, N3) == 0,
            "it is removed": lambda script: state_of(script, N3) == REMOVED,
        },
    ),
    "replacement": Change(
        N3,
        stay_away,
        {
            "it is away": lambda script: N3 not in script.cluster.processes,
            "a replica is desired elsewhere": lambda script: desired_count(script, N3) < 3,
            "a replica comes elsewhere": has_learners,
            "nothing is desired there": lambda script: desired_count(script, N3) == 0,
            "nothing is there": lambda script: members_at(script, N3) == 0,
        },
    ),
}
STEPS = [(change, step) for change, each in CHANGES.items() for step in each.steps]


def come_to_rest(script: Script) -> None:
    script.world.run_while(lambda: bool(unrest(script.cluster)), END_S, 0.1)
    assert unrest(script.cluster) == []


def strike(script: Script, change: Change, victim: str) -> NodeId:
    """Choose the node that dies."""
    if victim == "the node":
        return change.subject
    leader = script.leader(META_SHARD)
    others = [node for node in (N1, N2, N4, N5) if node != leader]
    return others[0] if victim == "another" or leader in (None, change.subject) else leader


@pytest.mark.parametrize("does_return", few([True, False], 1), ids=["comes back", "is gone"])
@pytest.mark.parametrize("victim", few(["the node", "the leader of the meta shard", "another"], 1))
@pytest.mark.parametrize(("name", "step"), few_rows(STEPS, len(STEPS)))
def test_a_change_comes_to_its_end_though(name: str, step: str, victim: str, does_return: bool) -> None:
    change = CHANGES[name]
    script = Script(seed=sum(map(ord, name + step + victim)), shards=4, edit=quick)
    operator = Operator(script, Random(1))
    script.start()
    for node in (N4, N5):
        assert script.join(node) == 201
    written = script.fill(N1, 20)
    come_to_rest(script)
    change.begin(script, operator)
    script.run_until(lambda: change.steps[step](script), STEP_S, step)
    struck = strike(script, change, victim)
    if does_return:
        operator.cut_power(struck)
        script.run(2.0)
        operator.start(struck)
    else:
        operator.lose(struck)
        script.run(2.0)
    # Restart the subject of the change, or two of five nodes would be lost permanently.
    operator.start(change.subject)
    alive = {N1, N2, N3, N4, N5} | ({N6} if name == "join" else set())
    gone = ({struck} if not does_return else set()) | ({N3} if name == "removal" else set())
    script.run_until(lambda: script.cluster.processes.keys() == alive - gone, END_S, "all are there")
    come_to_rest(script)
    assert script.values(min(script.cluster.processes), written) == written
    script.check()
