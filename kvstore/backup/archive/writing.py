"""Writes an archive's files of changes, finishes them after a crash, and deletes them.

A file leaves `open/` by a rename, after it has been synced, and never changes afterwards.
"""

import os
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from kvstore.backup.archive import layout
from kvstore.backup.archive.layout import OPEN, SERIES_FORMAT, ChangeFile, Full
from kvstore.backup_format import change_files
from kvstore.backup_format.change_files import Header, Span
from kvstore.backup_format.changes import Cut, Item, Position
from kvstore.backup_format.manifest import MANIFEST
from kvstore.errors import Corrupt
from kvstore.files import OsFiles

OF_A_BACKUP: Final = re.compile(r"(manifest|unfinished)\.json(\.tmp)?|leases|records|shard-[0-9]+")


class ChangeWriter:
    """Appends the stream to the files of one series. After an error, call `close` and then `recover`."""

    def __init__(self, first: ChangeFile, after: Position, cluster: str, archiver: str) -> None:
        self._cluster = cluster
        self._archiver = archiver
        self._after = after
        self._open(first)

    def _open(self, file: ChangeFile) -> None:
        self.file = file
        self.span: Span | None = None
        """The times of the first and the last cut in the open file, or None while it has no cut."""
        self.bytes = self._index = 0
        self._content = OsFiles().create(str(file.open_path))
        OsFiles().sync_dir(str(file.open_path.parent))
        series, number = file.series.name, file.number
        self._append(Header(change_files.FORMAT, self._cluster, self._archiver, series, number, self._after))
        self._cut_end = self.bytes

    def _append(self, content: Header | Item) -> None:
        packed = change_files.pack(self._index, content)
        self._content.write_at(self.bytes, packed)
        self.bytes += len(packed)
        self._index += 1

    def add(self, item: Item) -> None:
        """Appends an item. If it is a cut, the file is synced before this returns."""
        if not isinstance(item, Cut):
            self._append(item)
            return
        if self.span is not None and not self.span.goes_on_at(item.time_ms):
            # Start a new file after a gap in time or a step of the clock. Then the two times in a file's
            # trailer are enough to tell which moments it has.
            self.begin_next()
        self._append(item)
        self._content.datasync()
        self._cut_end, self._after = self.bytes, item.position
        self.span = Span(item.time_ms if self.span is None else self.span.first_ms, item.time_ms)

    def begin_next(self) -> None:
        """Finishes the file at its last cut. The items after that cut move to the next file."""
        file, span, cut_end, end = self.file, self.span, self._cut_end, self.bytes
        assert span is not None, "a finished file has a cut"
        self._content.close()
        self._open(file._replace(number=file.number + 1))
        if end > cut_end:
            with file.reader() as reader:
                items = reader.items()
                while reader.cut_end < cut_end:
                    next(items)
                while reader.at < end:
                    self._append(next(items))
        _finish(file, span, cut_end)

    def close(self) -> None:
        self._content.close()


def _finish(file: ChangeFile, span: Span, cut_end: int) -> None:
    with file.open_path.open("r+b") as content:
        content.truncate(cut_end)
        content.seek(cut_end)
        content.write(change_files.trailer(span))
        content.flush()
        os.fsync(content.fileno())
    _publish(file.open_path, file.path)


def _publish(source: Path, target: Path) -> None:
    source.rename(target)
    OsFiles().sync_dir(str(target.parent))
    OsFiles().sync_dir(str(source.parent))


def publish_full(first: ChangeFile, restores_from: int) -> Full:
    full = Full(first.series, first.number, restores_from)
    _publish(layout.open_full(first), full.path)
    return full


def recover(series: Path) -> None:
    """Finishes each open file at its last intact cut, or deletes it if it has none."""
    (series / OPEN).mkdir(mode=0o700, exist_ok=True)
    for file in layout.changes_in(series):
        if not file.path.exists():
            with suppress(Corrupt), file.reader() as reader:
                with suppress(Corrupt):
                    reader.skip()
                if reader.span is not None:
                    _finish(file, reader.span, reader.cut_end)
        file.open_path.unlink(missing_ok=True)
    OsFiles().sync_dir(str(series))


def end_of(series: Path) -> tuple[ChangeFile, Cut] | None:
    """Returns the last file of a series and its last cut, or None if it has no file. Call `recover` first.
    Raises Corrupt."""
    for file in layout.changes_in(series)[-1:]:
        with file.reader() as reader:
            reader.skip()
        assert reader.last is not None, "a whole file has a cut"
        return file, reader.last
    return None


def new_series(directory: Path) -> Path:
    """Creates the directory of a new series. Its name sorts after all others, even if the clock has gone
    back."""
    time = datetime.now(UTC)
    for last in layout.series_in(directory)[-1:]:
        time = max(
            time, datetime.strptime(last.name, SERIES_FORMAT).replace(tzinfo=UTC) + timedelta(seconds=1)
        )
    series = directory / time.strftime(SERIES_FORMAT)
    OsFiles().mkdirs(str(series / OPEN))
    return series


def abandon(series: Path) -> None:
    """Cleans up a series that will not be continued, by deleting its unfinished backups. If the series has no
    finished backup, the whole series is deleted."""
    for path in layout.open_fulls_in(series).values():
        remove_full(path)
    if not layout.fulls_in(series):
        drop(series, None)


def drop(series: Path, before: int | None) -> None:
    """Deletes the files of changes numbered below `before`, or the whole series if that is None. The caller
    must first delete the backups that need them, so that a crash leaves no backup without its changes."""
    for file in layout.changes_in(series):
        if before is None or file.number < before:
            file.path.unlink(missing_ok=True)
            file.open_path.unlink(missing_ok=True)
    if before is None:
        for path in layout.open_fulls_in(series).values():
            remove_full(path)
        _remove_if_empty(series / OPEN)
        _remove_if_empty(series)


def remove_full(path: Path) -> None:
    """Deletes the files of a full backup, and also its directory unless other files are in it."""
    with suppress(FileNotFoundError):
        (path / MANIFEST).unlink(missing_ok=True)
        for name in filter(OF_A_BACKUP.fullmatch, os.listdir(path)):
            (path / name).unlink()
        _remove_if_empty(path)


def _remove_if_empty(directory: Path) -> None:
    if directory.exists() and not any(directory.iterdir()):
        directory.rmdir()
