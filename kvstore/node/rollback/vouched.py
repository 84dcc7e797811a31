"""The file `vouched`, by which an operator says that a data directory may take part in Raft as it is.

`kvctl node vouch` creates it, whether the node runs or not. The node deletes it once it has acted on it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from kvstore.files import Files, join
from kvstore.node.boot import refusal

FILE: Final = "vouched"


def give(files: Files, data: str) -> None:
    """Vouch for the directory, and lift its refusal. Raises: OSError."""
    with suppress(FileExistsError):
        files.create(join(data, FILE)).close()
    with suppress(FileNotFoundError):
        files.remove(join(data, refusal.FILE))
    files.sync_dir(data)


def is_given(files: Files, data: str) -> bool:
    return files.exists(join(data, FILE))


def take_back(files: Files, data: str) -> None:
    """Delete the file, so that it does not count for a later start. Raises: OSError."""
    with suppress(FileNotFoundError):
        files.remove(join(data, FILE))
    files.sync_dir(data)
