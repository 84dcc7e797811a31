"""The file `refused`, which keeps a directory out of service once the cluster has refused it as a duplicate.

A supervisor starts a refused copy again and again. Without the file, the copy would be accepted at the next
restart of the original, although it lacks the votes and entries that the original has acknowledged.

The file is empty, so that a full disk usually has room for it. Only an operator deletes it.
"""

from __future__ import annotations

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
            "again: it would be accepted as soon as the other one is down"
        )
    return _how_to_lift(path)


def check(files: Files, path: str, node: NodeId) -> None:
    """Raise DirectoryRefused if the data directory is marked."""
    if files.exists(join(path, FILE)):
        raise DirectoryRefused(
            f"the cluster has refused data directory {path}, because another process ran as node {node}. "
            f"Keep the process that the cluster has accepted, or replace the node. {_how_to_lift(path)}"
        )


def _how_to_lift(path: str) -> str:
    return (
        f"{join(path, FILE)} keeps this directory from starting. Even if this is the original, delete that "
        "file only if the other process never served"
    )
