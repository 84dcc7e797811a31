"""The items of the change stream: all changes of a cluster, from the cut of a full backup on.

The stream repeats `Leases`* `Records`? `Keys`* `Cut`. Apply the items in order to the full backup: at each
`Cut` the result is a consistent copy of the cluster, and between two cuts it is not. A consumer that resumes
from a cut's position must drop what it got after that cut, or apply the new items over it.

`store/stream/__init__.py` explains the mechanism.
"""

from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from kvstore.backup_format.blocks import Row
from kvstore.backup_format.manifest import Manifest, ShardFile
from kvstore.errors import Compacted
from kvstore.placement.hashing import SHARDS_MAX, ShardMap
from kvstore.types import ShardId


class StreamLost(Compacted):
    """The stream cannot go on from this position. The consumer must begin again with a full copy."""


class Diverged(StreamLost):
    """The cluster has lost changes that the consumer has already copied, for example because its disks were
    set back to a snapshot. The consumer must store the fact, because the error may not come again: for a
    position without timelines the only sign is that revisions have gone back, and new writes raise them."""

    title = "the cluster has lost changes that were copied: it was set back, restored or recovered"


class ShardPosition(msgspec.Struct, frozen=True, array_like=True):
    shard: int
    revision: int
    """The cut has all of the shard's changes up to this revision."""
    clock_ms: int
    """The shard's clock at the cut. A key's remaining time to live is its `due_ms` minus this."""
    ahead: tuple[int, ...] = ()
    """Revisions above `revision` that also belong to the cut, in ascending order. Each is this shard's part
    of a transaction that the cut includes in another shard."""
    lease_mark: int | None = None
    """The index in the shard's log up to which the reader has seen all changes of leases. None means that the
    reader must list all leases again."""
    timeline: int = 0
    """Identifies the history that the revisions belong to, so that a reader notices if the cluster was set
    back (`store/stream/timelines.py`). It is 0 in a stored position from before there were timelines."""

    @classmethod
    def of(cls, part: ShardFile, manifest: Manifest) -> ShardPosition:
        return cls(part.shard, part.revision, part.clock_ms, timeline=manifest.timelines.get(part.shard, 0))

    @property
    def revision_max(self) -> int:
        return self.ahead[-1] if self.ahead else self.revision


class Position(msgspec.Struct, frozen=True, array_like=True):
    """Where a reader resumes. It stays valid when shards split. Store it with `msgspec`."""

    cluster_id: str
    shards: tuple[ShardPosition, ...]
    records_digest: bytes = b""
    is_diverged: bool = False
    """Whether a reader got `Diverged` at this position. If so, no later reader may resume from it."""

    @classmethod
    def of_backup(cls, manifest: Manifest) -> Position:
        """The position at a backup's cut. The manifest may be unfinished; the backup must not be partial."""
        assert not manifest.missing, "a partial backup cannot be followed"
        shards = (ShardPosition.of(part, manifest) for part in manifest.shards)
        return cls(manifest.cluster_id, tuple(shards))

    def origins(self, shards: list[int]) -> list[ShardPosition | None]:
        """Returns where to resume each of `shards`: at the shard's own entry in this position, or else at the
        entry of the shard that it was split from. It is None if neither exists. `shards` must list all shards
        of another cut, in order."""
        known = {each.shard: each for each in self.shards}
        parent_of = ShardMap(len(shards) - shards[0], shards[0]).parent_of

        def origin(shard: int | None) -> ShardPosition | None:
            return None if shard is None else known.get(shard) or origin(parent_of(ShardId(shard)))

        return [origin(shard) for shard in shards]

    def without_timelines(self) -> Position:
        """Returns a copy with each shard's `timeline` set to 0. An archive has such a position where an
        archiver that did not know the field has continued it."""
        return replace(self, shards=tuple(replace(each, timeline=0) for each in self.shards))

    def has_reached(self, other: Position) -> bool:
        origins = zip(self.shards, other.origins([each.shard for each in self.shards]), strict=True)
        return all(origin and origin.revision_max <= own.revision for own, origin in origins)

    def clocks(self) -> Callable[[bytes], int]:
        """Returns a function from a key to the clock of its shard. Clocks continue across splits."""
        return clocks_by_key((each.shard, each.clock_ms) for each in self.shards)


def clocks_by_key(clocks: Iterable[tuple[int, int]]) -> Callable[[bytes], int]:
    """Returns a function from a key to its shard's clock. `clocks` has (shard, clock) for every shard."""
    by_shard = dict(clocks)
    sealed = min(by_shard)
    shard_of = ShardMap(len(by_shard) - sealed, sealed).shard_of
    return lambda key: by_shard[shard_of(key)]


def are_all_shards(clocks: Iterable[tuple[int, int]]) -> bool:
    """Whether the (shard, clock) pairs name exactly the shards of a cluster, as `clocks_by_key` requires."""
    shards = sorted(shard for shard, _ in clocks)
    if not shards or shards[0] < 0 or len(shards) > SHARDS_MAX:
        return False
    founding = len(shards) - shards[0]
    return (
        founding > 0 and founding.bit_count() == 1 and shards == [*range(shards[0], shards[0] + len(shards))]
    )


class Keys(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Changed keys of one shard, about a megabyte at most, plus one value.

    Each row is a `KeyRow`. A deletion may name a key that the consumer's copy lacks. A key occurs once in an
    item, except that keys of the etcd port may repeat, in the order of their revisions. The consumer must
    keep a key even if its lease has ended."""

    shard: int
    clock_ms: int
    """The shard's clock at the next cut."""
    rows: list[Row]


class Leases(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Changes of leases. `rows` has the leases that were granted or got an owner, in the form of a backup's
    rows. `ended` has the ids of the leases that have ended. Both lists may repeat changes that the consumer
    already has. Renewals are left out, since a restored lease gets its whole TTL."""

    rows: list[Row]
    ended: list[bytes] = []
    is_reset: bool = False
    """If set, the consumer must first forget all leases: this item and the next ones list all that exist.
    That happens before the first cut, after a split, and when the reader was away for long."""


class Records(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """All meta records that a backup holds, such as the users. They replace the earlier ones."""

    rows: list[Row]


class Cut(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Marks a consistent state: the items up to here contain each transaction either whole or not at all.

    It has every write that was acknowledged before `begun_ms`, and none that began after `time_ms`. Both are
    Unix times by the reader's clock. So to undo a mistaken write, restore the last cut whose `time_ms` is
    before that write."""

    begun_ms: int
    time_ms: int
    position: Position
    skew_ms: int = 0
    """How far the reader's clock was ahead of the cluster's. 0 if they agreed within a few seconds."""


Item = Keys | Leases | Records | Cut
