"""The ops that feed a standby and promote it. `apply.py` explains them.

A *mark* is an epoch and the number of a batch of rows within it, 8 bytes each, so that marks sort.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta

from kvstore.core.backup.changes import are_all_shards
from kvstore.store.kv.ops import Origin
from kvstore.store.leases.ops import HOME_PREFIX, LeaseId, Owner, Shard
from kvstore.store.ops import BaseOp, Key, Positive, Runs, Spec
from kvstore.store.results import Ok

BEGIN_STANDBY: Final = 89
CLAIM: Final = 90
STAGE: Final = 91
COMMIT: Final = 92
DRAIN: Final = 93
PROMOTE: Final = 94
ADOPT: Final = 95
END_STANDBY: Final = 96
DRAIN_GROUPED: Final = 112
STAGE_NEXT: Final = 113

Mark = Annotated[bytes, Meta(min_length=16, max_length=16)]
StandbyId = Annotated[bytes, Meta(min_length=1, max_length=64)]
Label = Annotated[str, Meta(min_length=1, max_length=255)]
Millis = Annotated[int, Meta(ge=0, le=1 << 48)]
Number = Annotated[int, Meta(ge=0, le=1 << 62)]
TtlMs = Annotated[int, Meta(ge=1, le=1 << 62)]

LAST_MARK: Final = b"\xff" * 16
_EVEN_IF_FULL: Final = Runs.ON_STANDBY | Runs.ON_FULL_DISK
"""A full disk must not prevent a promotion."""


def mark_of(epoch: int, batch: int) -> bytes:
    return epoch.to_bytes(8, "big") + batch.to_bytes(8, "big")


class KeyRow(msgspec.Struct, frozen=True, array_like=True, tag=0):
    key: Key
    value: bytes | None = None
    """None deletes the key."""
    content_type: Annotated[str, Meta(pattern=r"\A[^\r\n]*\Z", max_length=8192)] | None = None
    lease: LeaseId | None = None
    ttl_ms: TtlMs | None = None
    numbers: tuple[Positive, Positive, Positive] | None = None
    """For one of etcd's keys: its revision, create revision and version at the source. Of a deletion, only
    the revision counts."""
    origin: Origin | None = None
    """For any other key. `Drain` ignores it, as release 0.4 does."""

    @property
    def home(self) -> bytes:
        return self.key


class LeaseRow(msgspec.Struct, frozen=True, array_like=True, tag=1):
    lease_id: LeaseId
    ttl_ms: TtlMs | None = None
    """None if the lease has ended."""
    owner: Owner | None = None

    @property
    def home(self) -> bytes:
        return HOME_PREFIX + self.lease_id


Row = KeyRow | LeaseRow


class CutFacts(NamedTuple):
    time_ms: Millis
    """Unix time. The cut has every write that was acknowledged before."""
    revision: Number
    clock_ms: Millis
    """The highest revision and the highest shard clock of the source."""
    is_full: bool = False
    """The cut's rows replace all keys and leases."""
    leases_from: Number = 0
    """If not 0, the leases in this batch and the later ones replace all leases."""
    until_ms: Millis = 0
    """Unix time. The cut has no write that began after it."""


class StandbyResult(Ok):
    standby: bytes | None
    """The shard's packed `Standby` after the op."""
    has_more: bool = False
    """The op must be repeated."""


class LedgerResult(Ok):
    ledger: bytes | None
    """The packed `Ledger` after the op, which shows whether the op took effect."""


class BeginStandby(BaseOp[StandbyResult], frozen=True, tag=BEGIN_STANDBY):
    """Makes the shard a standby, if it has no keys and was never promoted."""

    SPEC = Spec(level=3, runs=Runs.ON_STANDBY)
    id: StandbyId
    source: Label


class Claim(BaseOp[LedgerResult], frozen=True, tag=CLAIM):
    """Gives a new epoch to a mirror, unless another one is at work. The first claim creates the ledger."""

    SPEC = Spec(level=3, runs=_EVEN_IF_FULL)
    id: StandbyId
    source_id: Label
    source: Label
    mirror: Label
    epoch_min: Millis
    """The Unix time, so that epochs also grow if the ledger's shard has lost entries with its majority."""


class Stage(BaseOp[StandbyResult], frozen=True, tag=STAGE):
    """Stores rows where no reader sees them."""

    SPEC = Spec(level=3, runs=Runs.ON_STANDBY)
    id: StandbyId
    mark: Mark
    rows: list[tuple[Annotated[int, Meta(ge=0, lt=1 << 31)], Any]]
    """Each `Row` with its place in the batch."""

    def problem(self) -> str | None:
        try:
            msgspec.convert([row for _, row in self.rows], list[Row], builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            return str(error)
        return None


class StageNext(Stage, frozen=True, tag=STAGE_NEXT):
    """Like `Stage`, but only if the shard has all earlier batches of the epoch, and has drained their cuts.
    Every shard gets every batch, even one without rows for it."""

    SPEC = Stage.SPEC._replace(level=4)
    ends_cut: bool


class Commit(BaseOp[LedgerResult], frozen=True, tag=COMMIT):
    """Shows that the mirror of this epoch is at work. With `facts`, its batches up to `batch` are a cut."""

    SPEC = Spec(level=3, runs=_EVEN_IF_FULL)
    epoch: Number
    batch: Number
    facts: CutFacts | None = None
    records: dict[bytes, bytes] | None = None
    position: bytes = b""


class Drain(BaseOp[StandbyResult], frozen=True, tag=DRAIN):
    """Applies the staged rows up to `mark`, which must be committed. Without `facts` it drops them."""

    SPEC = Spec(level=3, runs=_EVEN_IF_FULL, copies=True)
    id: StandbyId
    mark: Mark
    facts: CutFacts | None


class DrainGrouped(Drain, frozen=True, tag=DRAIN_GROUPED):
    """Like `Drain`, but no revision shows half a transaction (`revisions.py`), and keys get their origin."""

    SPEC = Drain.SPEC._replace(level=4)


class Promote(BaseOp[LedgerResult], frozen=True, tag=PROMOTE):
    """Ends all epochs for good, if there is a whole cut."""

    SPEC = Spec(level=3, runs=_EVEN_IF_FULL)


class Adopt(BaseOp[Ok], frozen=True, tag=ADOPT):
    """Registers shards that have keys of mirrored leases. A missing lease becomes an overdue stand-in."""

    SPEC = Spec(level=3, runs=_EVEN_IF_FULL)
    id: StandbyId
    uses: list[tuple[LeaseId, Shard]]


class EndStandby(BaseOp[StandbyResult], frozen=True, tag=END_STANDBY):
    """Starts the time of the shard's holds and leases, and makes it writable above `revision`."""

    SPEC = Spec(level=3, runs=_EVEN_IF_FULL)
    id: StandbyId
    revision: Number | None
    """None gives up a standby that not all shards could join."""
    clocks: list[tuple[Shard, Millis]]
    """The source's shards with their clocks at the cut."""

    def problem(self) -> str | None:
        return None if self.revision is None or are_all_shards(self.clocks) else "expected all shards' clocks"
