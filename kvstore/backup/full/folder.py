"""A folder of backups, each in a directory that is named by its time: `kvctl backup create --keep`."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

from kvstore.backup.errors import BackupError, Misuse
from kvstore.backup.events import OnEvent, Trouble
from kvstore.backup.full import files, holds
from kvstore.backup.full.sources import no_progress
from kvstore.backup_format.manifest import MANIFEST, UNFINISHED, Manifest
from kvstore.errors import Corrupt, Unsupported
from kvstore.files import OsFiles

if sys.platform != "win32":
    import fcntl

LOCK = ".lock"
_TIME_FORMAT = "%Y-%m-%dT%H%M%SZ"
DATED_NAME = re.compile(r"\d{4}-\d\d-\d\dT\d{6}Z")


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Makes the folder, and locks it against other runs."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if (folder / MANIFEST).exists() or (folder / UNFINISHED).exists():
        step = "name the folder that holds all backups"
        raise Misuse(f"{folder} is a backup itself", step)
    # Lock a file, because NFS grants no exclusive lock on a directory.
    with os.fdopen(os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o660), "r+b") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BackupError(f"another kvctl is writing a backup into {folder}") from None
        yield


@contextmanager
def new_directory(folder: Path, report: OnEvent) -> Iterator[Path]:
    """Locks the folder, and makes the directory of its next backup."""
    with locked(folder):
        now = datetime.now(UTC)
        names = (folder / (now + timedelta(seconds=late)).strftime(_TIME_FORMAT) for late in count())
        directory = next(each for each in names if not each.exists())
        directory.mkdir(mode=0o700)
        try:
            OsFiles().sync_dir(str(folder))
            yield directory
        finally:
            if not (directory / MANIFEST).exists():
                # No later run resumes it, and repeated failures must not fill the disk.
                _remove(directory, _manifest_in(directory), report)


def prune(newest: Path, keep: int, report: OnEvent) -> list[Path]:
    """Removes old backups of the same cluster from beside `newest`, and returns their directories.

    The newest `keep` complete backups stay. Partial or damaged backups are counted separately, and are
    removed once they are older than all of those. The oldest complete backup that stays is verified before
    older ones are removed. Directories whose names are not of the form that --keep gives are left alone."""
    cluster_id = files.read_manifest(newest).cluster_id
    others = (each for each in newest.parent.iterdir() if DATED_NAME.fullmatch(each.name) and each != newest)
    whole_count = other_count = 0
    removed = []
    # The new backup comes first even if the clock has gone back.
    for directory in (newest, *sorted(others, reverse=True)):
        manifest = None if directory.is_symlink() else _manifest_in(directory)
        if manifest is None or manifest.cluster_id != cluster_id:
            continue
        is_finished = (directory / MANIFEST).exists()
        if is_finished and whole_count < keep:
            is_whole = not manifest.missing and not files.incomplete(directory, manifest)
            is_oldest = whole_count == keep - 1 and directory != newest
            if is_whole and is_oldest and (damaged := files.damage(directory, manifest, no_progress)):
                report(Trouble(f"{directory}/{damaged[0]}; it does not count for --keep"))
            elif is_whole:
                whole_count += 1
                continue
            if other_count < keep:
                other_count += 1
                continue
        with holds.unless_held(directory) as is_free:
            if is_free:
                _remove(directory, manifest, report)
                removed.append(directory)
            else:
                report(Trouble(f"{directory} stays until the next run, because it is being read"))
    return removed


def _manifest_in(directory: Path) -> Manifest | None:
    with suppress(Corrupt, Unsupported, OSError):
        is_finished = (directory / MANIFEST).exists()
        return files.read_manifest(directory) if is_finished else files.read_unfinished(directory)
    return None


def _remove(directory: Path, manifest: Manifest | None, report: OnEvent) -> None:
    if manifest is not None:
        files.remove(directory, manifest)
    if any(directory.iterdir()):
        report(Trouble(f"{directory} stays, because it has files that are not part of its backup"))
    else:
        directory.rmdir()
