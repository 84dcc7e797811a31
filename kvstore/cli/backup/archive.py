"""Reads the directory of `kvctl backup follow`: which files it has, and which moments they restore.

    series-TIME/            an unbroken piece of the change stream
        changes-N           files of changes, numbered from 1
        full-N-M/           an ordinary backup. With the changes from file N on, it restores the cuts from
                            file M on
        open/               the file and the backup that are being written, as `changes-N` and `full-N`

No file lists the others, so any subset of the files restores what it can. The follower may be running.
`docs/internals/archive.md` explains the rules.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.cli import exit_codes
from kvstore.cli.backup import files
from kvstore.cli.backup.sources import OnBlock
from kvstore.cli.failures import Failure
from kvstore.core.backup import change_files
from kvstore.core.backup.change_files import TRAILER_BYTES, Reader, Span
from kvstore.core.backup.changes import Position
from kvstore.core.backup.manifest import MANIFEST, Manifest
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
        """Raises Corrupt, also if the file does not begin at `after`."""
        # The follower may finish the file between two attempts.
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
                if after not in (None, header.after):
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

    def manifest(self) -> Manifest:
        """Raises Corrupt unless all files are there, with their sizes."""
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
    """The archive of which this directory is a series, if it is one."""
    found = directory.resolve()
    return found.parent if _SERIES.fullmatch(found.name) and fulls_in(found) else None


def series_in(directory: Path) -> list[Path]:
    """The oldest comes first, here and in the other lists."""
    return [directory / found[0] for found in _matches(directory, _SERIES)]


def fulls_in(series: Path) -> list[Full]:
    return [Full(series, int(found[1]), int(found[2])) for found in _matches(series, _FULL)]


def open_fulls_in(series: Path) -> dict[int, Path]:
    return {int(found[1]): series / OPEN / found[0] for found in _matches(series / OPEN, _OPEN_FULL)}


def open_full(first: ChangeFile) -> Path:
    return first.series / OPEN / f"full-{first.number:010}"


def changes_in(series: Path) -> list[ChangeFile]:
    # Open files first, so that a file that is finished meanwhile is in one of the listings.
    found = [*_matches(series / OPEN, _CHANGES), *_matches(series, _CHANGES)]
    return [ChangeFile(series, number) for number in sorted({int(each[1]) for each in found})]


def _matches(directory: Path, pattern: re.Pattern[str]) -> list[re.Match[str]]:
    try:
        return [found for name in sorted(os.listdir(directory)) if (found := pattern.fullmatch(name))]
    except (FileNotFoundError, NotADirectoryError):
        return []


class Restorable(NamedTuple):
    """The intact cuts of one file, and the newest full backup that leads to them."""

    file: ChangeFile
    span: Span
    full: Full


class Catalog:
    """The moments that an archive restores. Raises Unsupported.

    It judges a backup by the sizes of its files, and a file of changes by its trailer. With `on_block` it
    reads every byte. It also does so for the files and backups in `suspects`."""

    def __init__(
        self, directory: Path, on_block: OnBlock | None = None, suspects: frozenset[Path] = frozenset()
    ) -> None:
        self.directory = directory
        self.problems: list[str] = []
        self.manifests: dict[Full, Manifest] = {}
        """The intact full backups."""
        self.runs: list[list[Restorable]] = []
        """The files of each of `spans`."""
        self.bytes = 0
        self._on_block = on_block
        self._suspects = suspects
        for series in series_in(directory):
            self._add(series)

    @property
    def spans(self) -> list[Span]:
        return [Span(run[0].span.first_ms, run[-1].span.last_ms) for run in self.runs]

    def require_moments(self) -> None:
        if len(clusters := {each.cluster_id for each in self.manifests.values()}) > 1:
            problem = f"{self.directory} mixes the series of {len(clusters)} clusters"
            raise Failure(problem, exit_codes.CHECK_FAILED, "move each cluster's into a directory of its own")
        if not self.runs:
            reasons = self.problems or ["its first full backup is not finished"]
            problem = "\n  ".join([f"{self.directory} has no moment that can be restored:", *reasons])
            raise Failure(problem, exit_codes.CHECK_FAILED)

    def _add(self, series: Path) -> None:
        is_beginning = bool(open_fulls_in(series))
        listed, found = fulls_in(series), changes_in(series)
        fulls = [full for full in listed if self._is_intact(full)]
        if found and not listed and not is_beginning:
            self.problems.append(f"{series.name}: its full backup is missing")
        # Files before the first backup are left over from a deletion.
        first = expected = listed[0].replays_from if listed else found[0].number if found else 0
        usable: list[Full] = []
        after: Position | None = None
        for file in (each for each in found if each.number >= first):
            if file.number != expected:
                self._note_missing(series, expected, file.number - 1)
                usable, after = [], None
            expected = file.number + 1
            usable += [full for full in fulls if full.replays_from == file.number]
            span, is_whole, after = self._look_at(file, after)
            ready = [full for full in usable if full.restores_from <= file.number]
            if span is not None and ready:
                self._append(Restorable(file, span, ready[-1]))
            if not is_whole:
                usable = []
        if listed and expected <= (needed := max(listed[-1].replays_from, listed[-1].restores_from - 1)):
            self._note_missing(series, expected, needed)

    def _note_missing(self, series: Path, first: int, last: int) -> None:
        more = f", and so are the next {last - first}" if last > first else ""
        self.problems.append(f"{ChangeFile(series, first).name}: missing{more}")

    def _append(self, new: Restorable) -> None:
        last = self.runs[-1][-1] if self.runs else None
        is_next = last is not None and new.file == (last.file.series, last.file.number + 1)
        if last is not None and is_next and last.span.goes_on_at(new.span.first_ms):
            self.runs[-1].append(new)
        else:
            self.runs.append([new])

    def _is_intact(self, full: Full) -> bool:
        try:
            manifest = full.manifest()
        except Corrupt as error:
            self.problems.append(str(error))
            return False
        self.bytes += manifest.bytes
        is_read = self._on_block is not None or full.path in self._suspects
        if is_read and (damaged := files.damage(full.path, manifest, self._count)):
            self.problems += [f"{full.name}/{each}" for each in damaged]
            return False
        self.manifests[full] = manifest
        return True

    def _look_at(self, file: ChangeFile, after: Position | None) -> tuple[Span | None, bool, Position | None]:
        """Returns the file's intact cuts, whether it is whole, and its last position if that was read."""
        is_finished, span = False, None
        with suppress(FileNotFoundError), file.path.open("rb") as content:
            is_finished, size = True, content.seek(0, os.SEEK_END)
            self.bytes += size
            content.seek(max(0, size - TRAILER_BYTES))
            span = change_files.span_in(content.read())
        if span is not None and self._on_block is None and file.path not in self._suspects:
            return span, True, None
        with suppress(FileNotFoundError):
            self.bytes += 0 if is_finished else file.open_path.stat().st_size
        reader = None
        try:
            with file.reader(after) as reader:
                for item in reader.items():
                    self._count(len(getattr(item, "rows", ())), 0)
        except Corrupt as error:
            # An open file has no end. That is a fault only in a copy that lacks its finished form.
            if is_finished or file._replace(number=file.number + 1).path.exists():
                self.problems.append(str(error))
            return reader.span if reader else None, False, None
        self._count(0, reader.cut_end)
        return reader.span, True, reader.position

    def _count(self, row_count: int, byte_count: int) -> None:
        if self._on_block is not None:
            self._on_block(row_count, byte_count)
