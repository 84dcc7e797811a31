"""A transaction, divided among the shards of one shard map."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from kvstore.node.replication.calls import Requester
from kvstore.placement import ShardMap
from kvstore.spans import Span, Spans
from kvstore.store import commands
from kvstore.store.kv.ops import lease_of
from kvstore.store.queues.ops import Complete
from kvstore.store.results import foreign_result
from kvstore.store.txn.ops import COUNT, OPERATORS, Compare, Get, Parts, RangeOperand, TxnResult
from kvstore.types import ShardId


class TxnPart:
    """The part of a transaction in one shard. `positions` gives each op's index in the complete branch."""

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.branches: tuple[list[commands.Op], list[commands.Op]] = ([], [])
        """The else-ops and the then-ops, in this order so that `branches[succeeded]` is the branch that
        runs."""
        self.positions: tuple[list[int], list[int]] = ([], [])
        self.got: tuple[list[bytes], list[bytes]] = ([], [])
        """The keys of each branch's gets."""
        self.leases: list[bytes] = []
        """The ids of the leases that this shard's puts use."""

    @property
    def parts(self) -> Parts:
        return (self.compares, self.branches[1], self.branches[0])

    @property
    def read_keys(self) -> list[bytes]:
        return [*(compare.key for compare in self.key_compares), *self.got[True], *self.got[False]]

    @property
    def key_compares(self) -> list[Compare]:
        return [compare for compare in self.compares if compare.field != COUNT]


FAILING: Final[Parts] = ([Compare(b"\x00", COUNT, OPERATORS["eq"], RangeOperand(0, [], 1))], [], [])
"""The part of a transaction that locks nothing, and does not succeed."""


class TxnPlan:
    """`counts` holds the lengths of the else-branch and the then-branch."""

    def __init__(self, shard_map: ShardMap, requester: Requester | None = None) -> None:
        self.requester = requester
        self.shard_map = shard_map
        self.parts: dict[ShardId, TxnPart] = defaultdict(TxnPart)
        self.counts = [0, 0]
        self.written_keys: list[bytes] = []
        """The keys that either branch writes, without those of queues."""
        self.ranges: list[Compare] = []
        """The compares of counts, by their positions."""
        self.is_pure = True
        """It only reads, so running it twice is harmless."""
        self.acknowledges = False
        """Its then-branch acknowledges a job."""
        self.is_hopeless = False
        """A read has shown that a compare is false, and there is no else-branch."""

    @property
    def shards(self) -> list[ShardId]:
        return sorted(self.parts)

    @property
    def is_exempt(self) -> bool:
        """Whether it passes the write queues, because it only reads or acknowledges a job."""
        return self.is_pure or self.acknowledges

    def add_compare(self, shard: ShardId, compare: Compare) -> None:
        self.parts[shard].compares.append(compare)

    def add_range(
        self, shards: Iterable[ShardId], name: bytes, spans: list[Span], operator: int, wanted: int
    ) -> None:
        """Compare the number of keys in the spans. Only these shards can hold any."""
        compare = Compare(name, COUNT, operator, RangeOperand(len(self.ranges), spans, wanted))
        self.ranges.append(compare)
        for shard in shards:
            self.add_compare(shard, compare)

    @property
    def contested_keys(self) -> list[bytes]:
        """The keys that it writes, and the names of the ranges that it both counts and writes."""
        written = self.written_keys
        return written + [each.key for each in self.ranges if Spans(each.operand.spans).among(written)]

    def add_op(self, shard: ShardId, branch: bool, op: commands.Op) -> None:
        part = self.parts[shard]
        part.branches[branch].append(op)
        part.positions[branch].append(self.counts[branch])
        self.counts[branch] += 1
        if isinstance(op, Get):
            part.got[branch].append(op.key)
            return
        self.is_pure = False
        self.acknowledges |= branch and isinstance(op, Complete)
        lease = lease_of(op)
        if lease is not None and lease not in part.leases:
            part.leases.append(lease)

    def positions_of(self, shard: ShardId, result: TxnResult) -> list[int]:
        """Return the index in the complete branch of each op that a shard's result lists.

        A child inherits its parent's sessions, so a stored result may be an ancestor's, and list all ops of
        that wider range. Ranges are nested, so the number of ops tells which it is.

        Raises: IdempotencyMismatch if no range has that many ops."""
        wider: ShardId | None = shard
        while wider is not None:
            parts = (self.parts[each] for each in self.shard_map.descendants_of(wider) if each in self.parts)
            positions = sorted(each for part in parts for each in part.positions[result.succeeded])
            if len(positions) == len(result.results):
                return positions
            wider = self.shard_map.parent_of(wider)
        raise foreign_result()
