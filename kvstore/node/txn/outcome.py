"""The result of a transaction, put together from the results of its shards."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvstore.node.txn.plan import TxnPlan
from kvstore.store.txn.ops import TxnResult
from kvstore.types import ShardId


class InWay(NamedTuple):
    """A key or a range whose compare is false. A range may share its name with a key or another range."""

    key: bytes
    range_index: int | None = None
    """The index in `TxnPlan.ranges`, or None for a single key."""


class CommittedTxn(NamedTuple):
    """A committed transaction. `results` has the result of each op of the branch that ran, in order."""

    succeeded: bool
    results: list[Any]
    revisions: dict[ShardId, int]
    clocks: Mapping[ShardId, int]
    """The clock of each shard that has answered, in ms."""
    replayed: bool = False
    failed: Sequence[InWay] = ()
    """What is known to be in the way. There may be more."""
    as_of: Mapping[ShardId, int] | None = None
    """For a read outside the log: revisions that the shards had passed at the moment which it shows."""

    @property
    def clock_ms(self) -> int:
        """The lowest of the clocks. The client sends it with later requests, so that a shard can tell whether
        a retry is too old for duplicate detection."""
        return min(self.clocks.values(), default=0)


def joined(
    plan: TxnPlan, found: Mapping[ShardId, TxnResult], clocks: Mapping[ShardId, int], *, replayed: bool
) -> CommittedTxn:
    succeeded = next(iter(found.values())).succeeded
    results: list[Any] = [None] * plan.counts[succeeded]
    for shard, result in found.items():
        for position, each in zip(plan.positions_of(shard, result), result.results, strict=True):
            results[position] = each
    revisions = {shard: found[shard].revision for shard in sorted(found)}
    return CommittedTxn(succeeded, results, revisions, clocks, replayed)
