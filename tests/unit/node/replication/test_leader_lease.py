"""The moment from which a leader lease is counted."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.core.raft.progress import Progress
from kvstore.node.replication.leader_lease import LeaderLease
from kvstore.types import NodeId, ReplicaId

LEASE_S = 0.7


def _core(*rounds: int, outgoing: tuple[int, ...] = ()) -> Any:
    """A leader's core whose voters n1, n2, ... have answered these rounds."""
    halves = []
    for half in (rounds, outgoing):
        voters = [Progress(ReplicaId(f"n{number}/1"), 1) for number in range(1, len(half) + 1)]
        for voter, answered in zip(voters, half, strict=True):
            voter.round = answered
        halves.append(tuple(voters))
    confirmed = min(sorted(half)[(len(half) - 1) // 2] for half in (rounds, outgoing) if half)
    return SimpleNamespace(confirmed_round=confirmed, voter_progress=halves[0], outgoing_progress=halves[1])


def _with_rounds(**left_at: float) -> LeaderLease:
    lease = LeaderLease()
    for number, at in enumerate(left_at.values(), start=1):
        lease.round_left(number, at)
    return lease


def test_it_counts_from_when_the_newest_round_left_that_a_quorum_has_answered() -> None:
    lease = _with_rounds(first=10.0, second=10.1, third=10.2)
    assert lease.extend(_core(3, 2, 1), LEASE_S, None) == 10.1
    assert lease.until == 10.1 + LEASE_S
    assert lease.unanswered == {3: 10.2}


def test_a_round_counts_once() -> None:
    lease = _with_rounds(first=10.0)
    lease.extend(_core(1, 1, 1), LEASE_S, None)
    lease.end()
    assert lease.extend(_core(1, 1, 1), LEASE_S, None) is None
    assert lease.until == 0.0


@pytest.mark.parametrize(
    ("core", "until"),
    [
        (_core(1, 1, 1), 10.0 + LEASE_S),
        (_core(1, 0, 1), 0.0),
        (_core(1, 1, 1, outgoing=(1, 0, 1)), 0.0),
    ],
    ids=["a quorum without it", "it was needed", "it was needed in the outgoing half"],
)
def test_a_doubted_node_is_left_out_of_the_quorum(core: Any, until: float) -> None:
    lease = _with_rounds(first=10.0)
    assert lease.extend(core, LEASE_S, {NodeId("n1"), NodeId("n2")}) == 10.0, (
        "for stale reads it counts all the same"
    )
    assert lease.until == until


def test_a_term_begins_with_nothing() -> None:
    lease = _with_rounds(first=10.0, second=10.1)
    lease.extend(_core(1, 1, 1), LEASE_S, None)
    lease.begin_term()
    assert (lease.until, lease.newest_round, lease.unanswered) == (0.0, 0, {})
