"""From when a leader lease is counted, how long it is, and the promise that it needs."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.node.replication.leader_lease import IN_USE_S, LeaderLease
from kvstore.raft.progress import Progress
from kvstore.types import NodeId, ReplicaId

LEASE_S = 0.7
NOW = 10.25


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
        lease.round_left(number, at, LEASE_S)
    return lease


def test_it_counts_from_when_the_newest_round_left_that_a_quorum_has_answered() -> None:
    lease = _with_rounds(first=10.0, second=10.1, third=10.2)
    assert lease.extend(_core(3, 2, 1), NOW, None) == 10.1
    assert lease.until == 10.1 + LEASE_S
    assert lease.unanswered == {3: (10.2, LEASE_S)}


def test_a_round_counts_once() -> None:
    lease = _with_rounds(first=10.0)
    lease.extend(_core(1, 1, 1), NOW, None)
    lease.end()
    assert lease.extend(_core(1, 1, 1), NOW, None) is None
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
    assert lease.extend(core, NOW, {NodeId("n1"), NodeId("n2")}) == 10.0, (
        "for stale reads it counts all the same"
    )
    assert lease.until == until


def test_a_term_begins_with_nothing() -> None:
    lease = _with_rounds(first=10.0, second=10.1)
    lease.extend(_core(1, 1, 1), NOW, None)
    lease.begin_term()
    assert (lease.until, lease.newest_round, lease.unanswered) == (0.0, 0, {})


def test_an_unused_lease_asks_for_nothing_and_gets_nothing() -> None:
    lease = LeaderLease()
    lease.round_left(1, 10.0, lease.needed_s(10.0, 0.1))
    assert lease.promise_ms(10.0) == 0
    assert lease.extend(_core(1, 1, 1), NOW, None) == 10.0
    assert lease.until == 0.0


def test_it_is_in_use_for_a_while_after_each_call() -> None:
    lease = LeaderLease()
    assert [lease.use(10.0), lease.use(10.1)] == [True, False]
    assert lease.needed_s(10.0 + IN_USE_S, 0.1) == pytest.approx(0.15)
    assert lease.needed_s(10.1 + IN_USE_S, 0.1) == 0.0


def test_slow_answers_make_it_longer_until_they_are_fast_again() -> None:
    lease = _with_rounds(first=10.0)
    lease.use(NOW)
    lease.extend(_core(1, 1, 1), NOW, None)
    assert lease.needed_s(NOW, 0.1) == pytest.approx(0.6)
    for number in range(2, 6):
        lease.round_left(number, NOW, LEASE_S)
        lease.extend(_core(number, number, number), NOW, None)
    assert lease.needed_s(NOW, 0.1) == pytest.approx(0.15)


def test_a_promise_covers_the_rest_of_every_earlier_round_and_the_drift() -> None:
    lease = _with_rounds(first=10.0)
    lease.round_left(2, 10.1, 0.0)
    assert [lease.promise_ms(now) for now in (10.1, 10.7, 10.8)] == [678, 78, 0]
