"""Access to the data directory of a stopped node, for the commands that work offline."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from glob import glob
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.cli import output
from kvstore.cli.failures import Failure
from kvstore.errors import DiskFull, Fatal
from kvstore.files import OsFiles, explained

if TYPE_CHECKING:
    from kvstore.node.boot.identity import DataDirectory
    from kvstore.store import Engines


@contextmanager
def open_data_directory(directory: str) -> Iterator[tuple[OsFiles, DataDirectory]]:
    """Locks a node's data directory during the `with` block. Disk errors and damage are raised as Failure.

    If kvctl runs as root, new files are given to the directory's owner, so that the node can read them."""
    from kvstore.node.repair.offline import stopped_node

    files = OsFiles()
    try:
        root_inodes = {each.lstat().st_ino for each in _owned_by_root(directory)}
        with stopped_node(files, directory) as locked:
            yield files, locked
        owner = os.stat(Path(directory, "identity"))
        for each in _owned_by_root(directory) if owner.st_uid else ():
            if each.lstat().st_ino not in root_inodes:
                os.chown(each, owner.st_uid, owner.st_gid, follow_symlinks=False)
    except OSError as error:
        raise Failure(explained(error)) from error
    except (Fatal, DiskFull) as error:
        raise Failure(str(error)) from error


def warn_of_other_cores(directory: str) -> None:
    """Names the data directories of a machine's extra nodes, which a command on `directory` does not read."""
    from kvstore.node.boot.identity import FILE, decode_identity
    from kvstore.node.cores.directories import CORES

    for name in sorted(glob(f"{CORES}/*", root_dir=directory)):
        path = Path(directory, name, FILE)
        try:
            owner = f"node {decode_identity(path.read_bytes(), str(path)).node}"
        except Fatal, OSError:
            owner = "another core"
        output.warn(f"this leaves out {owner}: run the command on {path.parent} too")


def engines_of(files: OsFiles, tablets: Iterable[Path]) -> Engines:
    """Returns the storage engine (memory or RocksDB) that has written these tablets."""
    from kvstore.store import MemoryEngines
    from kvstore.store.engine.interface import kinds_of
    from kvstore.store.engine.rocks import RocksEngines

    is_memory = any("memory" in kinds_of(files, str(tablet)) for tablet in tablets)
    return MemoryEngines(files) if is_memory else RocksEngines(files)


def _owned_by_root(directory: str) -> list[Path]:
    if os.geteuid() != 0:
        return []
    return [each for each in Path(directory).rglob("*") if each.lstat().st_uid == 0]
