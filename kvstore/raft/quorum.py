"""Majority arithmetic, in single and joint configurations (thesis 4.3).

A joint configuration has two halves, the new `voters` and the `outgoing` ones, and needs a majority of each.
In a configuration that is not joint the outgoing half is empty, and an empty half agrees to everything.
"""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum

from kvstore.raft.messages import Configuration
from kvstore.types import ReplicaId

UNBOUNDED = 1 << 63
"""The value that an empty half agrees on: higher than any index or round."""


class VoteOutcome(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(count: int) -> int:
    return count // 2 + 1


def agreed(values: Sequence[int]) -> int:
    """Return the highest number that a majority of the voters has reached, one value per voter.

    This is the leader's hot path, so the usual group sizes are not sorted."""
    count = len(values)
    if count == 3:
        first, second, third = values
        if first > second:
            first, second = second, first
        return second if second <= third else (first if first > third else third)
    if count == 2:
        return values[0] if values[0] < values[1] else values[1]
    if count == 1:
        return values[0]
    if count == 0:
        return UNBOUNDED
    return sorted(values)[(count - 1) // 2]


def _half_outcome(voters: Collection[ReplicaId], votes: Mapping[ReplicaId, bool]) -> VoteOutcome:
    if not voters:
        return VoteOutcome.WON
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is True:
            granted += 1
        elif vote is False:
            refused += 1
    needed = majority(len(voters))
    if granted >= needed:
        return VoteOutcome.WON
    return VoteOutcome.LOST if len(voters) - refused < needed else VoteOutcome.PENDING


def vote_outcome(configuration: Configuration, votes: Mapping[ReplicaId, bool]) -> VoteOutcome:
    """Evaluate an election from the votes received so far. Votes of non-voters do not count."""
    halves = (
        _half_outcome(configuration.voters, votes),
        _half_outcome(configuration.outgoing, votes),
    )
    if VoteOutcome.LOST in halves:
        return VoteOutcome.LOST
    return VoteOutcome.PENDING if VoteOutcome.PENDING in halves else VoteOutcome.WON


def has_quorum(configuration: Configuration, present: Collection[ReplicaId]) -> bool:
    """Whether `present` contains a majority of each half."""
    return vote_outcome(configuration, dict.fromkeys(present, True)) is VoteOutcome.WON
