"""Messages that carry a checkpoint to a follower. The follower pulls; see `node/snapshots/transfer.py`."""

from typing import Annotated

import msgspec
from msgspec import Meta

from kvstore.raft.messages import SnapshotMeta
from kvstore.types import LogIndex, ShardId, Term

FILE_COUNT_MAX = 65_536
CHUNK_BYTES_MAX = 8 << 20

type Id16 = Annotated[bytes, Meta(min_length=16, max_length=16)]
type Name = Annotated[str, Meta(min_length=1, max_length=255)]
type Crc = Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)]


class SnapshotFile(msgspec.Struct, frozen=True, array_like=True):
    """One file of a checkpoint. Checkpoints have no subdirectories, so the name contains no separator."""

    name: Name
    bytes: Annotated[int, Meta(ge=0)]
    chunk_crcs: tuple[Crc, ...]
    """CRC32C of each chunk in order; all chunks but the last have the manifest's `chunk_bytes`."""


class SnapshotManifestRequest(msgspec.Struct, frozen=True, array_like=True, tag=13):
    shard: ShardId
    index: LogIndex
    term: Term


class SnapshotManifest(msgspec.Struct, frozen=True, array_like=True, tag=14):
    shard: ShardId
    snapshot: Id16
    meta: SnapshotMeta
    chunk_bytes: Annotated[int, Meta(ge=1, le=CHUNK_BYTES_MAX)]
    files: Annotated[tuple[SnapshotFile, ...], Meta(max_length=FILE_COUNT_MAX)]
    is_disputed: bool = False
    """The sender's replica is disputed (`node/snapshots/disputes.py`)."""


class SnapshotChunkRequest(msgspec.Struct, frozen=True, array_like=True, tag=15):
    shard: ShardId
    snapshot: Id16
    file: Annotated[int, Meta(ge=0, lt=FILE_COUNT_MAX)]
    chunk: Annotated[int, Meta(ge=0)]


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=16):
    shard: ShardId
    snapshot: Id16
    file: Annotated[int, Meta(ge=0, lt=FILE_COUNT_MAX)]
    chunk: Annotated[int, Meta(ge=0)]
    content: Annotated[bytes, Meta(max_length=CHUNK_BYTES_MAX)]


class SnapshotGone(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """The sender no longer has the requested snapshot. The receiver waits for the leader's next offer."""

    shard: ShardId
    index: LogIndex
    term: Term
    """Index and term as in the request; both 0 if the request named the snapshot by its id."""
    snapshot: bytes


class SnapshotDamaged(msgspec.Struct, frozen=True, array_like=True, tag=122):
    """Tells the node that served a snapshot that one of its checksums is wrong. That node drops the snapshot,
    and scrubs its own tablet."""

    shard: ShardId
