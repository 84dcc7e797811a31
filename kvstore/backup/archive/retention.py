"""Decides which full backups an archive keeps, and deletes the others with their changes.

`--keep N` promises N full backups, and restores that reach back N - 1 times `--full-every`. When the change
stream breaks, a full backup is taken ahead of schedule, so keeping both promises may take more than N
backups. The extra ones are deleted if disk space is short.
"""

import threading
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.backup.archive import layout, writing
from kvstore.backup.archive.layout import Full
from kvstore.backup.events import Note, OnEvent, Trouble
from kvstore.backup.full import files, holds
from kvstore.backup.full.sources import no_progress
from kvstore.backup_format.manifest import MANIFEST
from kvstore.errors import Corrupt, Unsupported
from kvstore.files import OsFiles

GRACE_S: Final = 3600.0
"""How long a new full backup must have existed before an old backup is deleted. Half of `--full-every` is
used instead if that is less. Someone may be copying the archive, and a copy that began before the new backup
was finished needs this time to fetch the old backup."""
SPARE_BYTES: Final = 128 << 20
"""Disk space counts as short if the free space is less than two full backups plus this many bytes."""


class _Counted(NamedTuple):
    """A full backup that counts towards `--keep`, because it can be restored: all its own files exist, and so
    do the files of changes that its earliest moment needs."""

    full: Full
    age_s: float
    is_past_grace: bool
    bytes: int


class Retention:
    """Deletes an archive's old full backups and their changes. Call `prune` from the thread that writes the
    archive."""

    def __init__(self, directory: Path, keep: int, every_s: float, report: OnEvent) -> None:
        self._directory = directory
        self._keep = keep
        self._every_s = every_s
        self._report = report
        self.damaged: set[Full] = set()
        self._intact: Full | None = None
        self._reading: threading.Thread | None = None

    def prune(self, *, may_wait: bool = False) -> None:
        """Deletes the backups that are no longer needed.

        Nothing is deleted until the next newer backup that stays has been verified. So one call starts the
        verification in a thread, and a later call deletes. With `may_wait`, if disk space is short, this call
        waits for the thread."""
        while not (self._reading and self._reading.is_alive()):
            fulls = [full for series in layout.series_in(self._directory) for full in layout.fulls_in(series)]
            counted = self._count(fulls)
            if len(counted) < self._keep:
                return
            is_short = OsFiles().free_bytes(str(self._directory)) < 2 * counted[-1].bytes + SPARE_BYTES
            successor = self._oldest_promised(counted)
            doomed = fulls[: fulls.index(successor)] if successor else []
            doomed = [full for full in doomed if _is_deletable(full)]
            is_early = not doomed and is_short and len(counted) > self._keep
            if is_early:
                doomed, successor = self._surplus(counted)
            if not doomed or successor is None:
                return
            if successor == self._intact:
                self._delete(doomed, is_early)
                self._intact = None
            else:
                self._verify(successor, waits=may_wait and is_short)

    def _count(self, fulls: list[Full]) -> list[_Counted]:
        now, grace_s = datetime.now(UTC), min(GRACE_S, self._every_s / 2)
        counted = []
        for full in (each for each in fulls if each not in self.damaged):
            with suppress(Corrupt):
                manifest = full.manifest()
                age_s = abs((now - datetime.fromisoformat(manifest.created)).total_seconds())
                is_past_grace = abs(now.timestamp() - (full.path / MANIFEST).stat().st_mtime) >= grace_s
                if all(file.path.exists() for file in full.first_changes):
                    counted.append(_Counted(full, age_s, is_past_grace, manifest.bytes))
        return counted

    def _oldest_promised(self, counted: list[_Counted]) -> Full | None:
        newest_first = [each for each in reversed(counted) if each.is_past_grace]
        past_s = (self._keep - 1) * self._every_s
        return next((each.full for each in newest_first[self._keep - 1 :] if each.age_s >= past_s), None)

    def _surplus(self, counted: list[_Counted]) -> tuple[list[Full], Full | None]:
        """Chooses a backup to delete because disk space is short. Returns ([that backup], the next newer
        backup), or ([], None) if no backup can be deleted.

        Backups that were taken ahead of schedule go first, beginning with the backup that covers the shortest
        time. They result from an incident, and the older moments from before the incident are worth more.
        Only if there is no such backup is the oldest backup chosen."""
        served_s = [round(earlier.age_s - later.age_s) for earlier, later in pairwise(counted)]
        forced = [at for at in range(1, len(served_s)) if served_s[at - 1] < self._every_s]
        oldest = [0] if sum(each.is_past_grace for each in counted) > self._keep else []
        for at in sorted(forced, key=served_s.__getitem__) or oldest:
            if _is_deletable(counted[at].full):
                return [counted[at].full], counted[at + 1].full
        return [], None

    def _verify(self, full: Full, *, waits: bool) -> None:
        def read() -> None:
            try:
                if damaged := files.damage(full.path, full.manifest(), no_progress):
                    raise Corrupt(f"{full.name}/{damaged[0]}")
                for file in full.first_changes:
                    with file.reader() as reader:
                        reader.skip()
                self._intact = full
            except (Corrupt, Unsupported, OSError) as error:
                self.damaged.add(full)
                self._report(Trouble(f"{error}. So {full.name} does not count for --keep"))

        self._reading = threading.Thread(target=read, name="kvctl-verify", daemon=True)
        self._reading.start()
        if waits:
            self._reading.join()

    def _delete(self, doomed: list[Full], is_early: bool) -> None:
        for full in doomed:
            with holds.unless_held(full.path) as is_free:
                if is_free:
                    writing.remove_full(full.path)
                    early = Trouble(
                        f"room is short in {self._directory}: deleted {full.name} before its time"
                    )
                    self._report(early if is_early else Note(f"deleted {full.name} and its changes"))
        # Clean up the earlier series too, in which an interrupted deletion may have left files of changes.
        for series in (each for each in layout.series_in(self._directory) if each <= doomed[-1].series):
            kept = filter(_has_files, layout.fulls_in(series))
            writing.drop(series, next((full.replays_from for full in kept), None))


def _is_deletable(full: Full) -> bool:
    with holds.unless_held(full.path) as is_free:
        return is_free and (_has_files(full) or not any(full.path.iterdir()))


def _has_files(full: Full) -> bool:
    """Whether any file of the backup still exists. The directory alone proves nothing: it remains after the
    backup is deleted if a user has put other files into it."""
    return any(writing.OF_A_BACKUP.fullmatch(each.name) for each in full.path.iterdir())
