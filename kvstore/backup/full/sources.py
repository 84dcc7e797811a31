"""Where a backup is read from: a directory, or a stream on stdin or in a file."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Protocol

from kvstore.backup.errors import BackupError, CheckFailed, checked
from kvstore.backup.full import files, holds
from kvstore.backup_format import stream
from kvstore.backup_format.blocks import Row
from kvstore.backup_format.manifest import MANIFEST, UNFINISHED, BackupFile, Manifest
from kvstore.errors import Corrupt

type OnBlock = Callable[[int, int], None]
"""Gets the row count and the bytes of each block that is read."""


class Source(Protocol):
    """Read each of `manifest.parts` once, in order, and then call `finish`. Both raise Corrupt."""

    manifest: Manifest

    def rows_of(self, part: BackupFile, on_block: OnBlock) -> Iterator[list[Row]]: ...

    def finish(self) -> None: ...

    def damage(self, on_block: OnBlock) -> list[str]:
        """Reads everything, and returns a message for each damaged file."""


class DirectorySource:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        try:
            self.manifest = files.read_manifest(directory)
        except FileNotFoundError:
            raise _no_backup(directory) from None

    def rows_of(self, part: BackupFile, on_block: OnBlock) -> Iterator[list[Row]]:
        return files.rows_of(self._directory, part, on_block)

    def finish(self) -> None:
        """Each file was checked against the manifest when it was read."""

    def damage(self, on_block: OnBlock) -> list[str]:
        return files.damage(self._directory, self.manifest, on_block)


def _no_backup(directory: Path) -> BackupError:
    found, step = "holds no backup" if directory.exists() else "does not exist", None
    if (directory / UNFINISHED).exists():
        found, step = "holds a backup that was not finished", f"finish it: kvctl backup create {directory}"
    elif inside := list(directory.glob(f"*/{MANIFEST}")):
        newest = max(inside, key=lambda each: each.stat().st_mtime).parent
        found, step = (
            f"is a folder of {len(inside)} backup(s)",
            f"name one, such as the last written: {newest}",
        )
    return CheckFailed(f"{directory} {found}", step)


class StreamSource:
    """Its manifest has sizes and checksums only after `finish`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._reader = stream.Reader(file)
        self.manifest = files.dated(self._reader.manifest, "first manifest")

    def rows_of(self, part: BackupFile, on_block: OnBlock) -> Iterator[list[Row]]:
        for block in self._reader.blocks_of(part):
            on_block(len(block.rows), len(block.packed))
            yield block.rows

    def finish(self) -> None:
        self.manifest = self._reader.finish()

    def damage(self, on_block: OnBlock) -> list[str]:
        try:
            for part in self.manifest.parts:
                for _ in self.rows_of(part, on_block):
                    pass
            self.finish()
        except Corrupt as error:
            return [str(error)]
        return []


def is_repeatable(path: Path | None) -> bool:
    """Whether the backup can be read a second time. None stands for stdin."""
    return path is not None and (path.is_file() or path.is_dir())


@contextmanager
def opened(path: Path | None) -> Iterator[Source]:
    """Opens the backup at `path`, or on stdin if that is None. Raises BackupError."""
    if path is None:
        yield checked(lambda: StreamSource(sys.stdin.buffer))
    elif path.is_dir() or not path.exists():
        with holds.held(path):
            yield checked(lambda: DirectorySource(path))
    else:
        with path.open("rb") as file:
            yield checked(lambda: StreamSource(file))


def require_intact(damaged: list[str], next_step: str = "fetch it again, or use another backup") -> None:
    if damaged:
        raise CheckFailed("\n  ".join(["damaged:", *damaged]), next_step)


def no_progress(row_count: int, byte_count: int) -> None:
    """The `OnBlock` of files that do not count as progress."""
