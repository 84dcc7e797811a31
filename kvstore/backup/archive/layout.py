"""The files in the directory of `kvctl backup follow`.

    series-TIME/            an unbroken piece of the change stream
        changes-N           files of changes, numbered from 1
        full-N-M/           an ordinary backup. With the changes from file N on, it restores the cuts from
                            file M on
        open/               the file and the backup that are being written, as `changes-N` and `full-N`

There is no index file, so a partial copy still restores the moments whose files it has. The directory may be
read while the archiver runs. `docs/internals/data_on_disk.md#archives` explains the rules.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.backup.full import files
from kvstore.backup_format.change_files import Reader
from kvstore.backup_format.changes import Position
from kvstore.backup_format.manifest import MANIFEST, Manifest
from kvstore.errors import Corrupt

OPEN: Final = "open"
SERIES_FORMAT: Final = "series-%Y%m%dT%H%M%SZ"
_SERIES: Final = re.compile(r"series-[0-9]{8}T[0-9]{6}Z")
_CHANGES: Final = re.compile(r"changes-([0-9]{10})")
_FULL: Final = re.compile(r"full-([0-9]{10})-([0-9]{10})")
_OPEN_FULL: Final = re.compile(r"full-([0-9]{10})")


class ChangeFile(NamedTuple):
    series: Path
    number: int

    @property
    def path(self) -> Path:
        return self.series / f"changes-{self.number:010}"

    @property
    def open_path(self) -> Path:
        return self.series / OPEN / self.path.name

    @property
    def name(self) -> str:
        return f"{self.series.name}/{self.path.name}"

    @contextmanager
    def reader(self, after: Position | None = None) -> Iterator[Reader]:
        """Opens the file, finished or not. Raises Corrupt if it is missing or damaged, or does not begin at
        `after`."""
        # Try the finished path twice, because the archiver may move the file there between two attempts.
        for path in (self.path, self.open_path, self.path):
            try:
                file = path.open("rb")
            except FileNotFoundError:
                continue
            with file:
                reader = Reader(file, self.name)
                header = reader.header
                if (header.series, header.number) != (self.series.name, self.number):
                    raise Corrupt(f"{self.name}: it was written as file {header.number} of {header.series}")
                if after is not None and header.after not in (after, after.without_timelines()):
                    raise Corrupt(f"{self.name}: it does not begin where the file before it ends")
                yield reader
                return
        raise Corrupt(f"{self.name}: missing")


class Full(NamedTuple):
    series: Path
    replays_from: int
    restores_from: int

    @property
    def path(self) -> Path:
        return self.series / f"full-{self.replays_from:010}-{self.restores_from:010}"

    @property
    def name(self) -> str:
        return f"{self.series.name}/{self.path.name}"

    @property
    def first_changes(self) -> list[ChangeFile]:
        """The files of changes that are needed to restore the earliest moment from this backup."""
        return [ChangeFile(self.series, each) for each in range(self.replays_from, self.restores_from + 1)]

    def leads_to(self, last: ChangeFile) -> bool:
        """Whether no file is missing from this backup, or from the changes up to `last`."""
        with suppress(Corrupt):
            self.manifest()
            found = {file.number for file in changes_in(self.series)}
            return found.issuperset(range(self.replays_from, last.number + 1))
        return False

    def manifest(self) -> Manifest:
        """Reads the manifest. Raises Corrupt if a file of the backup is missing or has the wrong size."""
        try:
            found = files.read_manifest(self.path)
            if lacking := files.incomplete(self.path, found):
                raise Corrupt(f"{lacking[0]}: missing, or not of the size that the manifest gives")
        except FileNotFoundError:
            raise Corrupt(f"{self.name}/{MANIFEST}: missing") from None
        except Corrupt as error:
            raise Corrupt(f"{self.name}/{error}") from None
        return found


def is_archive(directory: Path) -> bool:
    return bool(series_in(directory))


def around(directory: Path) -> Path | None:
    """Returns the enclosing archive if `directory` is one of its series, and else None."""
    found = directory.resolve()
    return found.parent if _SERIES.fullmatch(found.name) and fulls_in(found) else None


def series_in(directory: Path) -> list[Path]:
    """Returns the archive's series, oldest first. The functions below use the same order."""
    return [directory / found[0] for found in _matches(directory, _SERIES)]


def fulls_in(series: Path) -> list[Full]:
    return [Full(series, int(found[1]), int(found[2])) for found in _matches(series, _FULL)]


def open_fulls_in(series: Path) -> dict[int, Path]:
    return {int(found[1]): series / OPEN / found[0] for found in _matches(series / OPEN, _OPEN_FULL)}


def open_full(first: ChangeFile) -> Path:
    return first.series / OPEN / f"full-{first.number:010}"


def changes_in(series: Path) -> list[ChangeFile]:
    # List `open/` first, so that a file that is moved out of it meanwhile is in at least one listing.
    found = [*_matches(series / OPEN, _CHANGES), *_matches(series, _CHANGES)]
    return [ChangeFile(series, number) for number in sorted({int(each[1]) for each in found})]


def _matches(directory: Path, pattern: re.Pattern[str]) -> list[re.Match[str]]:
    try:
        return [found for name in sorted(os.listdir(directory)) if (found := pattern.fullmatch(name))]
    except FileNotFoundError, NotADirectoryError:
        return []
