"""What a data directory is: whose, of which cluster, and how far into its first boot.

One small file, `identity`, written before anything else and only ever replaced in one durable step:
4 bytes `KVID`, CRC32C of the rest (big endian), MessagePack of `DirectoryIdentity` (`docs/data_on_disk.md`).
A directory says "empty" only while it holds nothing else: a node that lost this file but not its log
must not pass for a new one (pitfall 20).

The file's format number is 1 + the feature level that the directory has *pledged*: a release that does not
work at that level refuses it, also one that knew nothing of levels.
"""

from __future__ import annotations

import logging
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from kvstore.errors import Corrupt, Fatal
from kvstore.files import Files, Lock, Locked, join, read_atomic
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

# What may lie in a directory that counts as new: our own lock, a torn first write, a mount point's.
_HARMLESS = {LOCK, FILE + ".tmp", "lost+found"}


class DirectoryRefused(Fatal):
    """This data directory is not this node's to use. The message says whose it is and what to do."""


class Removed(Fatal):
    """The cluster has removed this node, which has nothing left to do."""


class DirectoryIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The content of the file. Replaced as a whole with `msgspec.structs.replace`."""

    version: Annotated[int, Meta(ge=1)]
    """Of the format: says what was pledged."""
    cluster: str
    node: NodeId
    directory: Id16
    """Random, made with the directory: tells it from what lay at the same path before."""
    stage: Annotated[int, Meta(ge=EMPTY, le=REMOVED)] = EMPTY
    promised: Ballot = Ballot()
    accepted: Proposal | None = None
    """From PROPOSED on: the cluster id and the shards' first configurations."""
    addresses: tuple[NodeAddress, ...] = ()
    founded: dict[str, str] = {}
    """What cluster.yaml said when the cluster was founded (`agreed_facts`), as text. Empty if no release that
    keeps it has started here with the same settings."""
    election_ms: Annotated[int, Meta(ge=0)] = 0
    """The `timeouts.election_ms_min` by which this node has promised not to vote; 0: not known."""

    @property
    def is_member(self) -> bool:
        return self.stage == MEMBER

    @property
    def is_unused(self) -> bool:
        """It has taken no part in a founding, and has joined no cluster."""
        return self.stage == EMPTY and self.promised == Ballot()

    @property
    def min_level(self) -> int:
        """No release below this feature level may run here."""
        return self.version - VERSION

    @property
    def level(self) -> int:
        """The cluster's feature level when this was saved."""
        return self.accepted.level if self.is_member and self.accepted else 0

    @property
    def cluster_id(self) -> bytes | None:
        """The id of the cluster this node is a member of."""
        return self.accepted.cluster_id if self.stage == MEMBER and self.accepted else None

    def describe(self) -> str:
        known = f", cluster id {self.accepted.cluster_id.hex()}" if self.accepted else ""
        return f"{STAGE_NAMES[self.stage]}, cluster {self.cluster!r}, node {self.node}{known}"


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(DirectoryIdentity)


def encode_identity(identity: DirectoryIdentity) -> bytes:
    return seal(MAGIC, _encoder.encode(identity))


def decode_identity(content: bytes, path: str, supported: int = SUPPORTED) -> DirectoryIdentity:
    """Open the file's content.

    Raises:
        Corrupt: damaged. The file was replaced in one step, so no crash explains it.
        DirectoryRefused: used at a feature level above `supported`.
    """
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
                f"{path} belongs to a cluster at feature level {min_level}, and this release works up to level "
                f"{supported}: run {release_for(min_level)}"
            )
        return _decoder.decode(body)
    except (msgspec.MsgspecError, TypeError, LookupError) as error:
        raise Corrupt(f"{path} has a good checksum but is not an identity: {error}") from error


def was_member(files: Files, path: str) -> bool:
    """Whether the data directory at `path` is or was that of a member. Takes no lock and changes nothing.

    Raises: Corrupt, DirectoryRefused, OSError."""
    file = join(path, FILE)
    return files.exists(file) and decode_identity(files.read(file), file).stage in (MEMBER, REMOVED)


def refuse_removed(identity: DirectoryIdentity, path: str) -> None:
    """Raises: DirectoryRefused, if the cluster has removed the node of this data directory."""
    if identity.stage == REMOVED:
        raise DirectoryRefused(
            f"node {identity.node} was removed from cluster {identity.cluster!r}; data directory {path} "
            "keeps its mark, so that it never passes for a new one"
        )


class DataDirectory:
    """A locked data directory and its identity. All methods block."""

    def __init__(self, files: Files, path: str, identity: DirectoryIdentity, lock: Lock) -> None:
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
        """Lock the directory, make sure that it is ours, give an empty one its id. One that was never used
        becomes ours. `config_file`, which names the cluster, is for messages.

        Raises:
            DirectoryRefused: in use, another cluster's or node's, removed, or not empty without identity.
            Corrupt: the identity file is damaged.
        """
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
            strange = [name for name in files.list(path) if name not in _HARMLESS]
            if strange:
                raise DirectoryRefused(
                    f"data directory {path} has no identity but is not empty ({', '.join(strange[:3])}): "
                    "it is not this program's, or its identity file was lost"
                )
            identity = DirectoryIdentity(VERSION, cluster, node, files.entropy(16))
            files.write_atomic(file, encode_identity(identity))
            return identity
        identity = decode_identity(read_atomic(files, file), file, supported)
        if identity.is_unused and (identity.cluster, identity.node) != (cluster, node):
            # It is left from a start that was refused or given up, and has promised nothing to anybody.
            log.info(
                "data directory %s (%s) was never used: node %s takes it", path, identity.describe(), node
            )
            identity = msgspec.structs.replace(identity, cluster=cluster, node=node)
            files.write_atomic(file, encode_identity(identity))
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
        return identity

    def save(self, identity: DirectoryIdentity) -> None:
        """Make `identity` durable."""
        self._files.write_atomic(join(self.path, FILE), encode_identity(identity))
        self.identity = identity

    def save_with(self, **fields: Any) -> None:
        """Make the identity durable with some of its fields replaced."""
        self.save(msgspec.structs.replace(self.identity, **fields))

    def raise_min_level(self, level: int) -> None:
        """Keep releases below `level` out of this directory, for ever."""
        if level > self.identity.min_level:
            self.save(msgspec.structs.replace(self.identity, version=VERSION + level))

    def save_level(self, level: int) -> None:
        """`level` is in force in the cluster."""
        accepted = self.identity.accepted
        if accepted is not None and level > accepted.level:
            version = max(self.identity.version, VERSION + level)
            accepted = msgspec.structs.replace(accepted, level=level)
            self.save(msgspec.structs.replace(self.identity, version=version, accepted=accepted))

    def mark_removed(self) -> None:
        """The cluster has removed this node: never again mistake the directory for an empty one."""
        self.save_with(stage=REMOVED)

    def release(self) -> None:
        self._lock.release()
