"""The files of a backup directory: resumable writing, reading and verification."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import IO

from kvstore.backup_format import blocks, manifest
from kvstore.backup_format.blocks import END_ROWS, Row, Sum
from kvstore.backup_format.manifest import MANIFEST, UNFINISHED, BackupFile, Manifest
from kvstore.errors import Corrupt
from kvstore.files import TEMPORARY, OsFiles


class PartWriter:
    """One file of a backup, while it is written to a stream."""

    def __init__(self, file: IO[bytes]) -> None:
        self.sum = Sum()
        self.last: Row | None = None
        self.is_finished = False
        self._file = file

    def add(self, rows: Sequence[Row]) -> int:
        """Appends the rows as one block, and returns its size in bytes."""
        packed = blocks.pack(rows)
        self._file.write(packed)
        self.sum.add(packed, len(rows))
        self.last = rows[-1] if rows else self.last
        return len(packed)

    def restart(self) -> None:
        """Discards the data of an earlier run. A stream has none."""

    def finish(self) -> None:
        self.add(END_ROWS)
        self.is_finished = True

    def close(self) -> None:
        self._file.flush()


class PartFile(PartWriter):
    """One file in a directory. Data from an interrupted run is kept up to its last complete block."""

    def __init__(self, path: Path) -> None:
        super().__init__(os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b"))
        with suppress(Corrupt):
            for block in blocks.read(self._file, path.name):
                self.sum.add(block.packed, len(block.rows))
                self.last = block.rows[-1] if block.rows else self.last
                self.is_finished = not block.rows
        self._file.truncate(self.sum.bytes)
        self._file.seek(self.sum.bytes)

    def restart(self) -> None:
        self.sum, self.last = Sum(), None
        self._file.truncate(0)
        self._file.seek(0)

    def finish(self) -> None:
        if not self.is_finished:
            super().finish()
            self._file.flush()
            os.fsync(self._file.fileno())

    def close(self) -> None:
        self._file.close()


def is_vacant(directory: Path) -> bool:
    """Whether the directory is empty. Ignores the temporary file that a backup leaves if it crashes while
    writing its first manifest."""
    return all(each.name == UNFINISHED + TEMPORARY for each in directory.iterdir())


def read_manifest(directory: Path) -> Manifest:
    """Returns the manifest of a finished backup. Raises FileNotFoundError if there is none, and Corrupt if it
    is damaged."""
    return _read(directory / MANIFEST)


def read_unfinished(directory: Path) -> Manifest | None:
    """Returns the manifest of an interrupted backup, or None if there is none."""
    try:
        return _read(directory / UNFINISHED)
    except FileNotFoundError:
        return None


def _read(path: Path) -> Manifest:
    return dated(manifest.decode(path.read_bytes(), path.name), path.name)


def dated(found: Manifest, name: str) -> Manifest:
    """Returns the manifest if its time of creation can be read. Raises Corrupt."""
    with suppress(ValueError):
        if datetime.fromisoformat(found.created).tzinfo is not None:
            return found
    raise Corrupt(f"{name}: created: expected a time in ISO 8601, with its zone")


def write_unfinished(directory: Path, unfinished: Manifest) -> None:
    OsFiles().write_atomic(str(directory / UNFINISHED), manifest.encode(unfinished, with_timelines=True))


def write_manifest(directory: Path, finished: Manifest) -> None:
    """Completes the backup by writing its final manifest."""
    files = OsFiles()
    files.sync_dir(str(directory))
    files.write_atomic(str(directory / MANIFEST), manifest.encode(finished))
    files.remove(str(directory / UNFINISHED))


def remove(directory: Path, described: Manifest) -> None:
    """Removes the files of a backup, and no others. It first becomes an unfinished one, so that an
    interrupted removal leaves nothing that looks complete."""
    with suppress(FileNotFoundError):
        (directory / MANIFEST).replace(directory / UNFINISHED)
    for part in described.parts:
        (directory / part.file).unlink(missing_ok=True)
    (directory / UNFINISHED).unlink(missing_ok=True)


def rows_of(directory: Path, part: BackupFile, on_block: Callable[[int, int], None]) -> Iterator[list[Row]]:
    """Yields the rows of a file block by block, and calls `on_block(row count, bytes)` for each block.

    Raises Corrupt if the file does not match the manifest, possibly only after the last block."""
    found = Sum()
    try:
        with (directory / part.file).open("rb") as file:
            for block in blocks.read(file, part.file):
                found.add(block.packed, len(block.rows))
                on_block(len(block.rows), len(block.packed))
                yield block.rows
    except FileNotFoundError:
        raise Corrupt(f"{part.file}: missing") from None
    if part.with_sum(found) != part:
        raise Corrupt(f"{part.file}: intact, but not the file that the manifest describes")


def incomplete(directory: Path, finished: Manifest) -> list[str]:
    """Returns the files that are missing or whose size differs from the manifest, without reading them."""
    sizes = {each.name: each.stat().st_size for each in directory.iterdir() if each.is_file()}
    return [part.file for part in finished.parts if sizes.get(part.file) != part.bytes]


def damage(directory: Path, finished: Manifest, on_block: Callable[[int, int], None]) -> list[str]:
    """Reads all files, and returns a message for each damaged one."""
    found = []
    for part in finished.parts:
        try:
            for _ in rows_of(directory, part, on_block):
                pass
        except Corrupt as error:
            found.append(str(error))
    return found
