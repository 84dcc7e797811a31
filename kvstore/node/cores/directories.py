"""The data directories of a machine's extra nodes: `cores/2`, `cores/3` and so on inside the main node's data
directory.

The main node creates and deletes these directories, and the supervisor runs a process for each directory that
belongs to a cluster member. The main node and the supervisor communicate only through them. All functions
block.
"""

import logging
from collections.abc import Collection
from typing import Final

from kvstore.base.config.settings import CORES_MAX
from kvstore.errors import Corrupt
from kvstore.files import Files, Locked, join
from kvstore.node.boot.identity import FILE, LOCK, DirectoryIdentity, DirectoryRefused, decode_identity
from kvstore.types import NodeId, machine_of

log = logging.getLogger(__name__)

CORES: Final = "cores"
REMOVED_PREFIX: Final = "removed-"


def directory_of(data: str, core: int) -> str:
    return data if core == 1 else join(data, CORES, str(core))


def extra_cores(files: Files, data: str) -> list[int]:
    """Return the cores that have a directory."""
    names = _names_in(files, join(data, CORES))
    return [core for core in range(2, CORES_MAX + 1) if str(core) in names]


def identity_of(files: Files, data: str, core: int, machine: NodeId) -> DirectoryIdentity | None:
    """Read a core's identity, if it has one, without locking. Raises: Corrupt, DirectoryRefused, OSError."""
    path = join(directory_of(data, core), FILE)
    if not files.exists(path):
        if files.exists(join(directory_of(data, core), "wal")):
            raise Corrupt(f"{path} is missing")
        return None
    identity = decode_identity(files.read(path), path)
    if machine_of(identity.node) != machine:
        raise DirectoryRefused(f"{path} belongs to node {identity.node}, which is not a node of {machine}")
    return identity


def vacate(files: Files, data: str, core: int, node: NodeId | None) -> None:
    """Rename the directory of a removed node, so that a new node can use its core. Do nothing if the node's
    process still runs. `node` is None if the directory has no readable identity."""
    name = node or f"core-{core}-{files.entropy(4).hex()}"
    path, moved = directory_of(data, core), join(data, CORES, REMOVED_PREFIX + name)
    try:
        lock = files.lock(join(path, LOCK))
    except Locked:
        return
    try:
        files.rename(path, moved)
        files.sync_dir(join(data, CORES))
    finally:
        lock.release()
    if _has_replicas(files, moved):
        log.warning(
            "%s is kept: after a recovery, its replicas may have writes that the cluster lacks", moved
        )


def delete_vacated(files: Files, data: str, replaced: Collection[NodeId]) -> None:
    """Delete the directories of removed nodes that hold no replicas. A directory with a log is kept, since
    the log may have the last copy of some writes, unless its node was `replaced` without a recovery."""
    for name in _names_in(files, join(data, CORES)):
        path, node = join(data, CORES, name), name.removeprefix(REMOVED_PREFIX)
        if node == name or _has_replicas(files, path):
            continue
        if node in replaced or not files.exists(join(path, "wal")):
            files.remove_tree(path)


def _has_replicas(files: Files, path: str) -> bool:
    return any(_names_in(files, join(path, name)) for name in ("tablets", "aside"))


def _names_in(files: Files, path: str) -> list[str]:
    return files.list(path) if files.exists(path) else []
