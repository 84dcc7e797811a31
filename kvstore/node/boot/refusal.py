"""The file `refused`, which keeps a directory out of service once it is known as a duplicate or older copy.

A supervisor starts a refused copy again and again. Without the file, the copy could be accepted while the
original and the peers that know better are down, although it lacks what the original has acknowledged.

The file is empty, so that a full disk usually has room for it. Only an operator deletes it.
"""

import shlex
from contextlib import suppress
from typing import Final

from kvstore.files import Files, explained, join
from kvstore.node.boot.identity import DirectoryRefused
from kvstore.types import NodeId

FILE: Final = "refused"


def remember(files: Files, path: str) -> str:
    """Mark the data directory durably, and return a sentence that tells the operator the outcome."""
    try:
        with suppress(FileExistsError):
            files.create(join(path, FILE)).close()
        files.sync_dir(path)
    except OSError as error:
        return (
            f"The refusal could not be recorded ({explained(error)}). Do not let this process be started "
            "again: it could be accepted while other nodes are down"
        )
    return _how_to_lift(path)


def check(files: Files, path: str, node: NodeId) -> None:
    """Raise DirectoryRefused if the data directory is marked."""
    if files.exists(join(path, FILE)):
        raise DirectoryRefused(
            f"the cluster has refused data directory {path}: it is an older copy, or another process ran as "
            f"node {node}. Keep the one that the cluster has accepted, or replace the node. "
            f"{_how_to_lift(path)}"
        )


def _how_to_lift(path: str) -> str:
    return (
        f"{join(path, FILE)} keeps this directory from starting. Only if no other copy has served since, or "
        f"you accept the loss of its writes, run: kvctl node vouch {shlex.quote(path)} --yes"
    )
