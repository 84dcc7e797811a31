"""Bugs in the scoring of nodes, and in the balancer's choice of targets."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.replication.vitals import VitalsMeter
from kvstore.placement import balancer, planner, scores
from kvstore.service.diagnosis import links
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import sick

TESTS = "tests/sim/stories/membership/test_steering.py"
MOVES = "tests/sim/stories/membership/test_balancer.py"
ZONES = "tests/sim/stories/membership/test_zones.py"


@planted(0, "a node is penalized at its first symptom", aim=sick("hiccup"), sign="have moved")
def penalty_without_confirmation() -> Iterator[None]:
    with patch.object(scores, "CONFIRM_S", 0.0):
        yield


@planted(
    0,
    "a new leader of the meta shard forgets the penalties",
    shown_by=f"{TESTS}::test_leaders_return_later_after_a_relapse_although_the_balancer_has_moved",
    sign="returned too soon",
)
def penalties_not_adopted() -> Iterator[None]:
    with patch.object(scores.Penalties, "adopt", lambda *_: None):
        yield


@planted(
    0,
    "a node that keeps going silent counts as healthy whenever it answers",
    aim=sick("flapping_node"),
    sign="still leads",
)
def lapses_not_counted() -> Iterator[None]:
    with patch.object(VitalsMeter, "on_heartbeat", lambda *_: None):
        yield


@planted(
    0, "no disk counts as slow, and no node as far", aim=sick("slow_disk", "far_node"), sign="still leads"
)
def outliers_not_found() -> Iterator[None]:
    with patch.object(scores, "_outliers", lambda *_: ()):
        yield


@planted(
    0,
    "a disk counts as slow although its peers are no faster",
    aim=sick("all_disks_slow"),
    sign="have moved|false alarm",
)
def peers_not_compared() -> Iterator[None]:
    with patch.object(scores, "FACTOR", 0):
        yield


@planted(0, "doctor overlooks broken links", aim=sick("cut_off_node"), sign="does not name")
def broken_links_not_named() -> Iterator[None]:
    with patch.object(links, "broken", lambda sample: set()):
        yield


@planted(
    0,
    "a leaving node's replicas wait for a target that has died",
    shown_by=f"{MOVES}::test_a_removal_does_not_wait_for_a_new_node_that_has_died",
    sign="n2 is empty and removed",
)
def no_substitute_for_a_dead_target() -> Iterator[None]:
    with patch.object(balancer, "_substitutes", lambda *_: []):
        yield


@planted(
    0,
    "the balancer stops once every node is near its share",
    shown_by=f"{MOVES}::test_five_equal_nodes_hold_equally_many_replicas",
    sign="uneven",
)
def not_evened_out() -> Iterator[None]:
    with patch.object(planner._Draft, "even_out", lambda *_: None):
        yield


@planted(
    0,
    "the planner ranks even load above zones",
    shown_by=f"{ZONES}::test_a_new_cluster_in_uneven_zones_survives_the_loss_of_each",
    sign="holds a majority",
)
def load_ranks_above_zones() -> Iterator[None]:
    with patch.object(planner, "failure_domains", lambda *_: {}):
        yield
