"""The file `identity`, which records a data directory's node, cluster and progress through the first boot.

The file is written before any other and is replaced atomically. It holds `KVID`, a CRC32C of the rest (big
endian) and a `DirectoryIdentity` in MessagePack (`docs/internals/data_on_disk.md`). A directory without the
file counts as new only if it is empty, so a node that lost the file but kept its log cannot pass as new
(pitfall 20 in docs/pitfalls.md).

The format version is 1 + the directory's minimum feature level. So even a release that predates feature
levels refuses a directory that is too new for it.
"""

import logging
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from kvstore.errors import Corrupt, Fatal
from kvstore.files import FileLock, Files, Locked, join, read_atomic
from kvstore.node.boot.sealed import seal, unseal
from kvstore.node.features import SUPPORTED, release_for
from kvstore.types import NodeId
from kvstore.wire.boot_messages import EMPTY, MEMBER, REMOVED, STAGE_NAMES, Ballot, Id16, Proposal
from kvstore.wire.peer import NodeAddress

log = logging.getLogger(__name__)

FILE: Final = "identity"
LOCK: Final = "lock"
MAGIC: Final = b"KVID"
VERSION: Final = 1

# Files allowed in a new directory: our lock, an interrupted first write, and a mount point's `lost+found`.
_HARMLESS = {LOCK, FILE + ".tmp", "lost+found"}


class DirectoryRefused(Fatal):
    """This node must not use the data directory. The message explains why and what to do."""


class Removed(Fatal):
    """The cluster has removed this node, so the process should exit."""


class DirectoryIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The content of the file `identity`."""

    version: Annotated[int, Meta(ge=1)]
    """The format version: VERSION plus the directory's minimum feature level."""
    cluster: str
    node: NodeId
    directory: Id16
    """A random id that distinguishes this directory from earlier ones at the same path."""
    stage: Annotated[int, Meta(ge=EMPTY, le=REMOVED)] = EMPTY
    promised: Ballot = Ballot()
    accepted: Proposal | None = None
    """The founding proposal, with the cluster id and the shards' first voters. Set from stage PROPOSED on."""
    addresses: tuple[NodeAddress, ...] = ()
    founded: dict[str, str] = {}
    """The settings with which the cluster was founded (`agreed_facts`), as text. Older releases did not
    record them; the field then stays empty until the node starts with exactly those settings."""
    election_ms: Annotated[int, Meta(ge=0)] = 0
    """The `timeouts.election_ms_min` of the last run. After hearing a leader, the node promised not to vote
    for that long, and a restart must keep the promise. 0 if unknown."""

    @property
    def is_member(self) -> bool:
        return self.stage == MEMBER

    @property
    def is_unused(self) -> bool:
        """Whether the directory has neither taken part in a founding nor joined a cluster."""
        return self.stage == EMPTY and self.promised == Ballot()

    @property
    def min_level(self) -> int:
        """The minimum feature level that a release must support to use this directory."""
        return self.version - VERSION

    @property
    def level(self) -> int:
        """The cluster's feature level at the time the identity was saved."""
        return self.accepted.level if self.is_member and self.accepted else 0

    @property
    def cluster_id(self) -> bytes | None:
        """The id of the cluster, or None if this node is not a member."""
        return self.accepted.cluster_id if self.stage == MEMBER and self.accepted else None

    def describe(self) -> str:
        known = f", cluster id {self.accepted.cluster_id.hex()}" if self.accepted else ""
        return f"{STAGE_NAMES[self.stage]}, cluster {self.cluster!r}, node {self.node}{known}"


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(DirectoryIdentity)


def encode_identity(identity: DirectoryIdentity) -> bytes:
    return seal(MAGIC, _encoder.encode(identity))


def decode_identity(content: bytes, path: str, supported: int = SUPPORTED) -> DirectoryIdentity:
    """Decode the content of the file `identity`.

    Raises:
        Corrupt: the file is damaged. It is replaced atomically, so a crash cannot be the cause.
        DirectoryRefused: the directory's minimum feature level is above `supported`."""
    body = unseal(MAGIC, content)
    if body is None:
        raise Corrupt(
            f"{path} is damaged, so this node no longer knows which cluster it belongs to. Restore the "
            "file from a backup, or empty the data directory and replace the node in its cluster"
        )
    try:
        min_level = msgspec.msgpack.decode(body)[0] - VERSION
        if min_level > supported:
            raise DirectoryRefused(
                f"{path} belongs to a cluster at feature level {min_level}, and this release works up to "
                f"level {supported}: run {release_for(min_level)}"
            )
        return _decoder.decode(body)
    except (msgspec.MsgspecError, TypeError, LookupError) as error:
        raise Corrupt(f"{path} has a good checksum but is not an identity: {error}") from error


def was_member(files: Files, path: str) -> bool:
    """Whether the data directory at `path` belongs or belonged to a member. Reads without locking.

    Raises: Corrupt, DirectoryRefused, OSError."""
    file = join(path, FILE)
    return files.exists(file) and decode_identity(files.read(file), file).stage in (MEMBER, REMOVED)


def refuse_removed(identity: DirectoryIdentity, path: str) -> None:
    """Raise DirectoryRefused if the cluster has removed the node of this data directory."""
    if identity.stage == REMOVED:
        raise DirectoryRefused(
            f"node {identity.node} was removed from cluster {identity.cluster!r}; data directory {path} "
            "records the removal and cannot be used again"
        )


def peek(files: Files, path: str, cluster: str, node: NodeId, config_file: str) -> DirectoryIdentity | None:
    """Refuse what `DataDirectory.open` would refuse, without locking or writing. Returns None for a directory
    that is not in use yet."""
    file = join(path, FILE)
    if not files.exists(file):
        if files.exists(path):
            _require_empty(files, path)
        return None
    identity = decode_identity(files.read(file), file)
    if identity.is_unused:
        return None
    _require_owner(identity, path, cluster, node, config_file)
    return identity


def _require_empty(files: Files, path: str) -> None:
    strange = [name for name in files.list(path) if name not in _HARMLESS]
    if strange:
        raise DirectoryRefused(
            f"data directory {path} has no identity but is not empty ({', '.join(strange[:3])}): "
            "it is not this program's, or its identity file was lost"
        )


def _require_owner(
    identity: DirectoryIdentity, path: str, cluster: str, node: NodeId, config_file: str
) -> None:
    if identity.cluster != cluster:
        raise DirectoryRefused(
            f"data directory {path} belongs to cluster {identity.cluster!r}, "
            f"but {config_file} names {cluster!r}"
        )
    if identity.node != node:
        raise DirectoryRefused(
            f"data directory {path} belongs to node {identity.node}, but this process is node {node}"
        )
    refuse_removed(identity, path)


class DataDirectory:
    """A locked data directory and its identity. All methods block."""

    def __init__(self, files: Files, path: str, identity: DirectoryIdentity, lock: FileLock) -> None:
        self.path = path
        self.identity = identity
        self._files = files
        self._lock = lock

    @classmethod
    def open(
        cls,
        files: Files,
        path: str,
        cluster: str,
        node: NodeId,
        supported: int = SUPPORTED,
        config_file: str = "cluster.yaml",
    ) -> DataDirectory:
        """Lock the directory and check that it belongs to this node and cluster. An empty directory gets a
        new `identity` file, and one that never took part in a cluster is reassigned to this node.
        `config_file` appears only in error messages.

        Raises:
            DirectoryRefused: the directory is locked, belongs to another cluster or node or to a removed
            node, or has files but no `identity`.
            Corrupt: the identity file is damaged."""
        files.mkdirs(path)
        try:
            lock = files.lock(join(path, LOCK))
        except Locked as error:
            raise DirectoryRefused(f"data directory {path} is in use by another process") from error
        try:
            identity = cls._read(files, path, cluster, node, supported, config_file)
        except BaseException:
            lock.release()
            raise
        return cls(files, path, identity, lock)

    @classmethod
    def _read(
        cls, files: Files, path: str, cluster: str, node: NodeId, supported: int, config_file: str
    ) -> DirectoryIdentity:
        file = join(path, FILE)
        if not files.exists(file):
            _require_empty(files, path)
            identity = DirectoryIdentity(VERSION, cluster, node, files.entropy(16))
            files.write_atomic(file, encode_identity(identity))
            return identity
        identity = decode_identity(read_atomic(files, file), file, supported)
        if identity.is_unused and (identity.cluster, identity.node) != (cluster, node):
            # The directory is left from a refused or aborted start and has promised nothing, so reuse it.
            log.info(
                "data directory %s (%s) was never used: node %s reuses it", path, identity.describe(), node
            )
            identity = msgspec.structs.replace(identity, cluster=cluster, node=node)
            files.write_atomic(file, encode_identity(identity))
        _require_owner(identity, path, cluster, node, config_file)
        return identity

    def save(self, identity: DirectoryIdentity) -> None:
        """Write `identity` durably."""
        self._files.write_atomic(join(self.path, FILE), encode_identity(identity))
        self.identity = identity

    def save_with(self, **fields: Any) -> None:
        """Write the identity durably with the given fields replaced."""
        self.save(msgspec.structs.replace(self.identity, **fields))

    def raise_min_level(self, level: int) -> None:
        """Permanently lock releases that do not support `level` out of this directory."""
        if level > self.identity.min_level:
            self.save(msgspec.structs.replace(self.identity, version=VERSION + level))

    def save_level(self, level: int) -> None:
        """Record that the cluster has reached the feature level `level`."""
        accepted = self.identity.accepted
        if accepted is not None and level > accepted.level:
            version = max(self.identity.version, VERSION + level)
            accepted = msgspec.structs.replace(accepted, level=level)
            self.save(msgspec.structs.replace(self.identity, version=version, accepted=accepted))

    def mark_removed(self) -> None:
        """Record that the cluster has removed this node, so that the directory is never used as a new one."""
        self.save_with(stage=REMOVED)

    def release(self) -> None:
        self._lock.release()
