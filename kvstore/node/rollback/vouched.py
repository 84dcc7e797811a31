"""The operator's *word* that a data directory is to be its node's true one: an empty file `vouched-LINEAGE`.

`kvctl node vouch` creates it. The node begins that lineage of its mark, and deletes the file. A copy of the
directory may have the file too. So only a word that is given to a running process ends that process' wait.
After one that it finds at its start, the node asks its peers as new files do. Those that have heard the
word's lineage know that it was used before, and so recognise the copy.

The file is empty, so that it fits on a full disk, and the node need not be allowed to read it.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from kvstore.files import Files, join
from kvstore.node.boot import refusal

_NAME: Final = re.compile(r"vouched-([0-9a-f]{14})")


def give(files: Files, data: str) -> int:
    """Vouch for the directory, lift its refusal, and return the word. Raises: OSError."""
    earlier, word = find(files, data), int.from_bytes(files.entropy(7)) | 1
    if earlier is not None:
        take_back(files, data, earlier)
    files.create(_path(data, word)).close()
    with suppress(FileNotFoundError):
        files.remove(join(data, refusal.FILE))
    files.sync_dir(data)
    return word


def find(files: Files, data: str) -> int | None:
    """The word that the directory has, if any. Raises: OSError."""
    found = filter(None, map(_NAME.fullmatch, files.list(data)))
    return next((int(each[1], 16) for each in found), None)


def take_back(files: Files, data: str, word: int) -> None:
    """Delete the word's file. Raises: OSError."""
    with suppress(FileNotFoundError):
        files.remove(_path(data, word))
    files.sync_dir(data)


def _path(data: str, word: int) -> str:
    return join(data, f"vouched-{word:014x}")
