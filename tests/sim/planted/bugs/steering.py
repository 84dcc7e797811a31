"""Bugs in the scoring of nodes, and in the balancer's choice of targets."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.core.placement import balancer, planner, scores
from kvstore.node.replication.vitals import VitalsMeter
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/membership/test_steering.py"
MOVES = "tests/sim/stories/membership/test_balancer.py"


@planted(
    0,
    "a node is penalized at its first symptom",
    shown_by=f"{TESTS}::test_a_short_hiccup_moves_nothing",
    sign="a leader has moved",
)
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
    shown_by=f"{TESTS}::test_a_flapping_node_regains_no_leadership",
    sign="the wrong nodes lead",
)
def lapses_not_counted() -> Iterator[None]:
    with patch.object(VitalsMeter, "on_heartbeat", lambda *_: None):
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
