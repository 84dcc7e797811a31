"""Computes a *cut*: a state of all shards that has each transaction wholly or not at all, together with all
that the transaction has read or overwritten.

Shards commit transactions in different orders, so under steady load every choice of one revision per shard
may include only half of some transaction. A cut therefore adds single later revisions: the missing parts of
the transactions that it includes in another shard. `docs/internals/transactions.md#cuts` has the proof.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from kvstore.store.journal import Commit, Place
from kvstore.types import ShardId


class Part(NamedTuple):
    """A shard's part of a cut."""

    revision: int
    ahead: tuple[int, ...] = ()
    """The later revisions that belong to the cut too, in order."""


def closure(
    least: Mapping[ShardId, int], committed: Iterable[bytes], commits: Mapping[ShardId, Sequence[Commit]]
) -> tuple[dict[ShardId, Part], set[bytes]]:
    """Returns the smallest cut that reaches the revisions `least` and includes the transactions `committed`,
    and the ids of all transactions that it includes.

    In each shard the cut must reach the vote of every included transaction. Raising it that far may include
    further commits, so this repeats until nothing changes."""
    places, taken = {shard: Place(revision, 0) for shard, revision in least.items()}, set(committed)
    while True:
        taken.update(each.txid for at, own in commits.items() for each in own if _is_within(each, places[at]))
        raised = {
            shard: max([places[shard], *(each.voted for each in own if each.txid in taken)])
            for shard, own in commits.items()
        }
        if raised == places:
            return {shard: _part(places[shard].revision, own, taken) for shard, own in commits.items()}, taken
        places = raised


def _is_within(commit: Commit, place: Place) -> bool:
    if commit.committed is None:
        return False
    return commit.committed.revision <= place.revision if commit.has_written else commit.committed <= place


def _part(revision: int, commits: Iterable[Commit], taken: set[bytes]) -> Part:
    made = (each.committed for each in commits if each.has_written and each.txid in taken)
    return Part(revision, tuple(sorted(each.revision for each in made if each and each.revision > revision)))
