"""Bugs in the scoring of nodes, and in the transfers that follow from it."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.core.placement import scores
from kvstore.node.replication.vitals import VitalsMeter
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/membership/test_steering.py"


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
