"""Bugs in machines with several cores."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.cores.extra_nodes import ExtraNodes
from kvstore.node.cores.siblings import Siblings
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.moves import steps
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STORIES = "tests/sim/stories/cores/"


@planted(
    0,
    "a new voter replaces any undesired voter, instead of the one on its own machine",
    shown_by=STORIES + "test_whole_machines.py::test_two_moves_at_once_give_no_machine_two_votes",
    sign="a machine has two votes",
)
def core_replaces_any_voter() -> Iterator[None]:
    with patch.object(steps, "_replaced_by", lambda node, *rest: steps._surplus(*rest)):
        yield


@planted(
    0,
    "the drain of a machine leaves out its extra nodes",
    shown_by=STORIES
    + "test_whole_machines.py::test_a_machine_is_drained_refilled_and_removed_with_all_its_cores",
    sign="a core keeps replicas",
)
def cores_inherit_nothing() -> Iterator[None]:
    with patch.object(ClusterMap, "effective", lambda self, node: self.nodes[node]):
        yield


@planted(
    0,
    "a restarted core counts as ready because its last process was",
    shown_by=STORIES
    + "test_siblings.py::test_the_last_report_of_a_killed_core_does_not_count_for_its_next_process",
    sign="ready before its core",
)
def readiness_outlives_core() -> Iterator[None]:
    with patch.object(Siblings, "greet", lambda self, node: self._told.pop(node, None)):
        yield


@planted(
    0,
    "the directory of a removed node keeps its core",
    aim=Aim("cores", faults=(), clients=(), fault_s=10.0, nodes=1),
    sign="cores, the members",
)
def core_never_vacated() -> Iterator[None]:
    with patch.object(ExtraNodes, "_is_obsolete", lambda self, core, identity: False):
        yield
