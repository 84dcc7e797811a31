"""The file by which an operator declares that a data directory is its node's true one: `vouched-LINEAGE`.

The file is called the operator's *word*. `kvctl node vouch` creates it, with a random lineage in its name.
The node begins that lineage of its mark (`marks.py`), and deletes the file.

A copy of the directory may contain the file too. So a word ends the wait of a process only if it is given
while that process runs. If a node finds a word at its start, it still asks its peers. A peer that has heard
the word's lineage knows that it was used before, and so recognises the copy.

The file is empty, so that it fits on a full disk, and the node needs no permission to read it.

A word may not be enough, because another node waits too. So from taking a word until its shards have leaders,
the node keeps the empty file `vouched-leaderless`, for kvctl to see.
"""

import re
from contextlib import suppress
from typing import Final

from kvstore.files import Files, join
from kvstore.node.boot import refusal

_NAME: Final = re.compile(r"vouched-([0-9a-f]{14})")
_LEADERLESS: Final = "vouched-leaderless"


def give(files: Files, data: str) -> int:
    """Vouch for the directory, lift its refusal, and return the word. Raises: OSError."""
    earlier, word = find(files, data), int.from_bytes(files.entropy(7)) | 1
    if earlier is not None:
        take_back(files, data, earlier)
    note_leaders(files, data)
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


def take(files: Files, data: str, word: int, *, is_leaderless: bool) -> None:
    """The node's answer to a word. Raises: OSError."""
    try:
        if is_leaderless:
            files.create(join(data, _LEADERLESS)).close()
    finally:
        take_back(files, data, word)


def is_leaderless(files: Files, data: str) -> bool:
    return files.exists(join(data, _LEADERLESS))


def note_leaders(files: Files, data: str) -> None:
    """Raises: OSError."""
    with suppress(FileNotFoundError):
        files.remove(join(data, _LEADERLESS))


def _path(data: str, word: int) -> str:
    return join(data, f"vouched-{word:014x}")
