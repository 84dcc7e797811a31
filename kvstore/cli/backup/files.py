"""A backup's directory: writing it so that a later run can go on, and reading it to the last byte."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from kvstore.backup import blocks, manifest
from kvstore.backup.blocks import END_ROWS, Row, Sum
from kvstore.backup.manifest import MANIFEST, UNFINISHED, Manifest, Part
from kvstore.errors import Corrupt
from kvstore.files import TEMPORARY, OsFiles


class PartFile:
    """A file that is being written. What an earlier run has left is kept up to its last whole block."""

    def __init__(self, path: Path) -> None:
        self.sum = Sum()
        self.last: Row | None = None
        self.is_finished = False
        self._file = os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640), "r+b")
        with suppress(Corrupt):
            for block in blocks.read(self._file, path.name):
                self.sum.add(block.packed, len(block.rows))
                self.last = block.rows[-1] if block.rows else self.last
                self.is_finished = not block.rows
        self._file.truncate(self.sum.bytes)
        self._file.seek(self.sum.bytes)

    def add(self, rows: Sequence[Row]) -> int:
        """Returns how many bytes they take."""
        packed = blocks.pack(rows)
        self._file.write(packed)
        self.sum.add(packed, len(rows))
        self.last = rows[-1] if rows else self.last
        return len(packed)

    def restart(self) -> None:
        """Forget what an earlier run has left."""
        self.sum, self.last = Sum(), None
        self._file.truncate(0)
        self._file.seek(0)

    def finish(self) -> None:
        if not self.is_finished:
            self.add(END_ROWS)
            self._file.flush()
            os.fsync(self._file.fileno())
            self.is_finished = True

    def close(self) -> None:
        self._file.close()


def is_vacant(directory: Path) -> bool:
    """Nothing is there but what a run that died in its first moment may have left."""
    return all(each.name == UNFINISHED + TEMPORARY for each in directory.iterdir())


def read_manifest(directory: Path) -> Manifest:
    """Raises: Corrupt; FileNotFoundError, if the backup was not finished or there is none."""
    return _read(directory / MANIFEST)


def read_unfinished(directory: Path) -> Manifest | None:
    """What an earlier run has begun. One that died before it had even written that has begun nothing."""
    try:
        return _read(directory / UNFINISHED)
    except FileNotFoundError:
        return None


def _read(path: Path) -> Manifest:
    found = manifest.decode(path.read_bytes(), path.name)
    with suppress(ValueError):
        if datetime.fromisoformat(found.created).tzinfo is not None:
            return found
    raise Corrupt(f"{path.name}: created: expected a time in ISO 8601, with its zone")


def write_unfinished(directory: Path, begun: Manifest) -> None:
    OsFiles().write_atomic(str(directory / UNFINISHED), manifest.encode(begun))


def write_manifest(directory: Path, whole: Manifest) -> None:
    """From here on it is a backup."""
    files = OsFiles()
    files.sync_dir(str(directory))
    files.write_atomic(str(directory / MANIFEST), manifest.encode(whole))
    files.remove(str(directory / UNFINISHED))


def drop_unfinished(directory: Path, begun: Manifest) -> None:
    """Remove what an earlier run has written, and nothing else."""
    for part in begun.parts:
        (directory / part.file).unlink(missing_ok=True)
    (directory / UNFINISHED).unlink(missing_ok=True)


def rows_of(directory: Path, part: Part, on_block: Callable[[int, int], None]) -> Iterator[list[Row]]:
    """The rows of a file, block by block; `on_block` is told count and bytes of each.

    Raises: Corrupt, at the latest behind the last block, if it is not what the manifest says."""
    found = Sum()
    try:
        with (directory / part.file).open("rb") as file:
            for block in blocks.read(file, part.file):
                found.add(block.packed, len(block.rows))
                on_block(len(block.rows), len(block.packed))
                yield block.rows
    except FileNotFoundError:
        raise Corrupt(f"{part.file}: missing") from None
    if (found.rows, found.bytes, found.sha256) != (part.rows, part.bytes, part.sha256):
        raise Corrupt(f"{part.file}: whole, but not the file that the manifest names")


def incomplete(directory: Path, whole: Manifest) -> list[str]:
    """The files that are missing or have another size than the manifest says. None of them is read."""
    sizes = {each.name: each.stat().st_size for each in directory.iterdir() if each.is_file()}
    return [part.file for part in whole.parts if sizes.get(part.file) != part.bytes]


def damage(directory: Path, whole: Manifest, on_block: Callable[[int, int], None]) -> list[str]:
    """Read everything and say what is wrong."""
    found = []
    for part in whole.parts:
        try:
            for _ in rows_of(directory, part, on_block):
                pass
        except Corrupt as error:
            found.append(str(error))
    return found
