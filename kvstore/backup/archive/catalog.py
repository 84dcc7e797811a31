"""Finds the moments that can be restored from an archive, and its damaged files. This is safe while the
archiver is writing."""

import os
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from kvstore.backup.archive.layout import ChangeFile, Full, changes_in, fulls_in, open_fulls_in, series_in
from kvstore.backup.errors import CheckFailed
from kvstore.backup.full import files
from kvstore.backup.full.sources import OnBlock
from kvstore.backup_format import change_files
from kvstore.backup_format.change_files import TRAILER_BYTES, Span
from kvstore.backup_format.changes import Cut, Position
from kvstore.backup_format.manifest import Manifest
from kvstore.errors import Corrupt


class Restorable(NamedTuple):
    """The intact cuts of one file of changes, and the newest full backup from which they can be restored."""

    file: ChangeFile
    span: Span
    full: Full


class Catalog:
    """Lists the moments that can be restored from an archive. Raises Unsupported for an unknown format.

    By default it checks only the file sizes of a backup, and only the trailer of a file of changes. It reads
    every byte of the paths in `suspects`, and of all files if `on_block` is given."""

    def __init__(
        self, directory: Path, on_block: OnBlock | None = None, suspects: frozenset[Path] = frozenset()
    ) -> None:
        self.directory = directory
        self.problems: list[str] = []
        self.splice_count = 0
        """How many of `problems` are about files that are intact, but mix data from before and after the
        cluster was set back to an earlier state. Fetching the archive again does not fix such a problem."""
        self.manifests: dict[Full, Manifest] = {}
        """The intact full backups."""
        self.runs: list[list[Restorable]] = []
        """The restorable files, grouped into runs without a gap in time. Each run gives one of `spans`."""
        self.overlaps: set[tuple[Full, Full]] = set()
        """Pairs (older, newer) of successive full backups whose restorable times overlap: the earliest moment
        of the newer backup can also be restored from the older backup."""
        self.bytes = 0
        self._on_block = on_block
        self._suspects = suspects
        for series in series_in(directory):
            self._add(series)

    @property
    def spans(self) -> list[Span]:
        return [Span(run[0].span.first_ms, run[-1].span.last_ms) for run in self.runs]

    def newest_skew_ms(self) -> int:
        """Reads the newest file, and returns how far the archiver's clock was ahead of the cluster's at its
        last cut."""
        skew_ms = 0
        # A file that is still being written has no trailer, so reading it ends with Corrupt.
        with suppress(Corrupt), self.runs[-1][-1].file.reader() as reader:
            for item in reader.items():
                if isinstance(item, Cut):
                    skew_ms = item.skew_ms
        return skew_ms

    def require_moments(self) -> None:
        if len(clusters := {each.cluster_id for each in self.manifests.values()}) > 1:
            problem = f"{self.directory} mixes the series of {len(clusters)} clusters"
            raise CheckFailed(problem, "move each cluster's into a directory of its own")
        if not self.runs:
            reasons = self.problems or ["its first full backup is not finished"]
            problem = "\n  ".join([f"{self.directory} has no moment that can be restored:", *reasons])
            raise CheckFailed(problem)

    def distrust(self, full: Full, problem: str) -> None:
        """Records the problem, and removes all moments that would be restored from this full backup."""
        self.problems.append(problem)
        self.splice_count += 1
        others, self.runs = [each for run in self.runs for each in run if each.full != full], []
        for each in others:
            self._append(each)

    def _add(self, series: Path) -> None:
        is_beginning = bool(open_fulls_in(series))
        listed, found = fulls_in(series), changes_in(series)
        fulls = [full for full in listed if self._is_intact(full)]
        if found and not listed and not is_beginning:
            self.problems.append(f"{series.name}: its full backup is missing")
        # Skip the files of changes that precede the oldest full backup. They are left over from the deletion
        # of an older backup.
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
                self.overlaps.update(pairwise(ready[-2:]))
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
        """Checks a file. Returns the times of its intact cuts, whether it is complete and undamaged, and its
        last position if the whole file was read."""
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
            # A file that is still being written has no trailer, so the error is normal for it. But files are
            # finished in order. So if the next file is finished, the finished version of this file is missing
            # from this copy of the archive, and that is a problem.
            if is_finished or file._replace(number=file.number + 1).path.exists():
                self.problems.append(str(error))
            return reader.span if reader else None, False, None
        self._count(0, reader.cut_end)
        return reader.span, True, reader.position

    def _count(self, row_count: int, byte_count: int) -> None:
        if self._on_block is not None:
            self._on_block(row_count, byte_count)
