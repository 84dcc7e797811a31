"""`kvctl backup create`, `restore`, `verify` and `inspect`."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from io import UnsupportedOperation
from pathlib import Path
from typing import Any

import click

from kvstore.backup import stream
from kvstore.backup.manifest import MANIFEST, BackupFile, Manifest
from kvstore.backup.pace import Pace
from kvstore.cli import exit_codes, output
from kvstore.cli.backup import files as backup_files
from kvstore.cli.backup import folder, sources
from kvstore.cli.backup.copying import Copier
from kvstore.cli.backup.files import PartFile, PartWriter
from kvstore.cli.backup.requests import restore_step
from kvstore.cli.backup.restoring import Restorer
from kvstore.cli.command import LazyGroup, pass_settings, warn_unused
from kvstore.cli.directory_argument import LocalDirectory
from kvstore.cli.failures import Failure, writing_to, writing_whole
from kvstore.cli.global_settings import Settings
from kvstore.cli.processes.child import graceful_termination
from kvstore.cli.progress import Progress
from kvstore.client.blocking.driver import Driver
from kvstore.client.item import Item
from kvstore.errors import Compacted, Corrupt, NoLeader, OutcomeUnknown, ReadTimeout
from kvstore.reserved import ETCD

REQUEST_S = 30.0
"""Default of --timeout: long enough that a node restart or a change of leader does not abort the run."""
ABORT_S = 600.0
RATE_MIN = 1e-6
STDIO = "-"


class _Place(LocalDirectory):
    """A directory, or `STDIO`. A backup that is read may also be a file with a stream."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return STDIO if value == STDIO else super().convert(value, param, ctx)


_SOURCE = _Place(is_written=False, may_be_file=True)


def _checked_rate(context: click.Context, option: click.Parameter, rate: float | None) -> float | None:
    if rate is not None and not rate >= RATE_MIN:
        raise click.BadParameter(f"expected a number of at least {RATE_MIN:f}")
    return rate


_rate = click.option("--rate", type=float, callback=_checked_rate, metavar="MB", help="Maximum rate in MB/s.")


@click.group(cls=LazyGroup)
def backup() -> None:
    """Back up the whole store to a directory or a pipe, verify a backup, or restore one."""


@backup.command("create", short_help="Write a backup into a directory or to stdout.")
@click.argument("directory", type=_Place(is_written=True))
@click.option("--keep", type=click.IntRange(min=1), metavar="N",
              help="Make a new backup below DIRECTORY, then delete all but the newest N.")  # fmt: skip
@click.option("--partial", "is_partial", is_flag=True, help="Leave out, and name, shards that do not serve.")
@_rate
@pass_settings
def create(
    settings: Settings, directory: Path | str, keep: int | None, is_partial: bool, rate: float | None
) -> None:
    """Copy all keys, with their content types, remaining times to live and leases, into DIRECTORY, which must
    be empty or not exist. The backup contains each transaction completely or not at all, even across shards.
    It slows down while the store is busy.

    If the command is interrupted, run it again to resume. A backup is complete once it has a manifest.json.
    With - the backup goes to stdout as one stream. That and --keep always begin anew.

    \b
    Examples:
      kvctl backup create /backups/monday
      kvctl backup create /backups --keep 7 --rate 20
      kvctl backup create - | gpg --encrypt -r ops | aws s3 cp - s3://backups/monday.gpg
    """
    if directory == STDIO:
        if keep is not None:
            raise click.UsageError("--keep needs a folder, and cannot delete what went to stdout")
        if output.is_terminal():
            raise click.UsageError("- writes the backup to stdout, which is a terminal: redirect it")
        warn_unused("with -, because stdout carries the backup", "output")
    more: dict[str, Any] = {}
    advice = "" if is_partial else ". If a shard stays down, --partial backs up the others"
    with _driver(settings, advice) as driver, Progress("backed up", is_quiet=settings.is_quiet) as progress:
        pace = Pace(None if rate is None else rate * 1e6)

        def copier() -> Copier:
            return Copier(driver, pace, progress, is_partial=is_partial)

        if isinstance(directory, str):
            manifest = _write_stream(copier())
        elif keep is None:
            with writing_to(directory):
                manifest = _write_directory(directory, copier, progress, is_partial)
        else:
            with writing_to(directory), graceful_termination(), folder.new_directory(directory) as made:
                manifest = _write_directory(made, copier, progress, is_partial)
                if damaged := backup_files.damage(made, manifest, sources.no_progress):
                    # Later runs check only sizes, and would count it among the backups to keep.
                    backup_files.remove(made, manifest)
                    problem = f"the new backup did not read back intact, and was deleted: {damaged[0]}"
                    raise Failure(problem, exit_codes.CHECK_FAILED, f"check the disk of {directory}")
                more = {"directory": str(made), "removed": [str(each) for each in folder.prune(made, keep)]}
    _warn_if_partial(manifest)
    if directory != STDIO:
        settings.show_on_request(_facts(manifest) | more)
    settings.hint(progress.text() + (f", into {more['directory']}" if more else ""))


def _write_directory(
    directory: Path, make_copier: Callable[[], Copier], progress: Progress, is_partial: bool
) -> Manifest:
    def refuse(problem: str) -> Failure:
        return Failure(f"{directory} {problem}", exit_codes.USAGE, "name another directory")

    def open_part(part: BackupFile) -> PartFile:
        return PartFile(directory / part.file)

    def begin() -> Manifest:
        begun = copier.begin()
        backup_files.write_unfinished(directory, begun)
        return begun

    directory.mkdir(mode=0o750, parents=True, exist_ok=True)
    if (directory / MANIFEST).exists():
        raise refuse("holds a backup already")
    unfinished = sources.checked(lambda: backup_files.read_unfinished(directory))
    if unfinished is None and not backup_files.is_vacant(directory):
        raise refuse("is not empty")
    copier = make_copier()
    if unfinished is not None and unfinished.cluster_id != copier.cluster["id"]:
        raise refuse(f"has an unfinished backup of another cluster, {unfinished.cluster}")
    # Do not start over instead: the files may be the last copy of a shard that has failed since.
    if unfinished is not None and bool(unfinished.missing) != is_partial:
        way = "without" if is_partial else "with"
        raise refuse(f"has an unfinished backup that only a run {way} --partial resumes")
    try:
        manifest = copier.copy(unfinished or begin(), open_part)
    except Compacted:
        if unfinished is None:
            raise
        progress.say("kvctl: the revisions of the interrupted backup were compacted: starting over")
        backup_files.remove(directory, unfinished)
        manifest = copier.copy(begin(), open_part)
    backup_files.write_manifest(directory, manifest)
    return manifest


def _write_stream(copier: Copier) -> Manifest:
    stdout = sys.stdout.buffer
    with writing_whole("backup"):
        unfinished = copier.begin()
        stdout.write(stream.head(unfinished))
        manifest = copier.copy(unfinished, lambda part: PartWriter(stdout))
        stdout.write(stream.tail(manifest))
        stdout.flush()
    with suppress(UnsupportedOperation):
        if stat.S_ISREG(os.fstat(stdout.fileno()).st_mode):
            os.fsync(stdout.fileno())
    return manifest


def _warn_if_partial(manifest: Manifest) -> None:
    if manifest.missing:
        output.warn(f"the backup is partial: {_lacks(manifest)}")


def _lacks(manifest: Manifest) -> str:
    users = ", and so the users and roles" if "meta" in manifest.missing else ""
    return f"it lacks shard(s) {output.cell(manifest.missing)}{users}"


@contextmanager
def _driver(settings: Settings, advice: str = "") -> Iterator[Driver]:
    with closing(settings.driver(REQUEST_S, is_long=True)) as driver:
        try:
            yield driver
        except (OutcomeUnknown, NoLeader, ReadTimeout) as error:
            # The usual advice, to read the key back, does not apply: every step is safe to repeat.
            raise Failure(
                "the store did not answer in time: it is overloaded, or a shard lacks a majority",
                exit_codes.of_error(error),
                f"see why with `kvctl doctor`; then run the same command again to resume{advice}",
            ) from error


@backup.command("restore", short_help="Restore a backup into an empty cluster.")
@click.argument("source", type=_SOURCE, required=False, metavar="[DIRECTORY]")
@click.option("--abort", is_flag=True, help="Abort the restore that is under way, and empty the store.")
@click.option("--partial", "is_partial", is_flag=True, help="Accept a backup that lacks some shards.")
@_rate
@pass_settings
def restore(
    settings: Settings, source: Path | str | None, abort: bool, is_partial: bool, rate: float | None
) -> None:
    """Restore the backup in DIRECTORY into an empty cluster, which may have any number of nodes and shards.
    Until the restore is complete, the cluster refuses other requests, even after restarts.

    If the command is interrupted, run it again to resume, or use --abort. Times to live count from the
    restore, leases get their full TTL, and locks are free, except those of etcd's clients. Users and roles
    are added to the cluster's own.

    DIRECTORY may also be a file with a backup stream, or - for stdin. A pipe is verified while it is
    restored, and the cluster opens only if all of it was intact.

    \b
    Examples:
      kvctl backup restore /backups/monday
      gpg --decrypt monday.gpg | kvctl backup restore -
      kvctl backup restore --abort
    """
    if abort == (source is not None):
        raise click.UsageError("give either DIRECTORY or --abort")
    with _driver(settings) as driver, Progress("restored", is_quiet=settings.is_quiet) as progress:
        if source is None:
            warn_unused("with --abort", "rate", "is_partial")
            driver.call(restore_step("abort"), ABORT_S)
            return
        path = _path_of(source)
        if sources.is_repeatable(path):
            with sources.opened(path) as found:
                _require_intact(found.damage(sources.no_progress))
        with sources.opened(path) as found:
            if found.manifest.missing and not is_partial:
                problem = f"the backup is partial: {_lacks(found.manifest)}; nothing was restored"
                raise Failure(problem, exit_codes.CHECK_FAILED, "to restore what it has, add --partial")
            try:
                Restorer(driver, found, progress).run(_stored(settings), rate)
            except Corrupt as error:
                step = "restore an intact copy of this backup, or run `kvctl backup restore --abort`"
                problem = f"{error}; a restore that has begun keeps the store closed"
                raise Failure(problem, exit_codes.CHECK_FAILED, step) from error
    _warn_if_partial(found.manifest)
    settings.show_on_request(_facts(found.manifest))
    settings.hint(progress.text())


def _path_of(source: Path | str) -> Path | None:
    return None if isinstance(source, str) else source


def _stored(settings: Settings) -> Iterator[Item]:
    with settings.client(is_long=True) as client:
        timeout_s = settings.timeout(REQUEST_S)
        # Whether the first scan includes this prefix depends on the feature level.
        yield from (item for item in client.scan(timeout=timeout_s) if not item.key.startswith(ETCD))
        yield from client.scan(prefix=ETCD, timeout=timeout_s)


@backup.command("verify")
@click.argument("source", type=_SOURCE, metavar="DIRECTORY")
@pass_settings
def verify(settings: Settings, source: Path | str) -> None:
    """Read every byte of the backup in DIRECTORY, in a file, or on stdin (-). If a part is missing or
    damaged, it is named and the exit code is 7. Needs no cluster.

    \b
    Examples:
      kvctl backup verify /backups/monday
      gpg --decrypt monday.gpg | kvctl backup verify -
    """
    with (
        sources.opened(_path_of(source)) as found,
        Progress("verified", is_quiet=settings.is_quiet) as progress,
    ):
        damaged = found.damage(progress.add)
    is_whole = not damaged and not found.manifest.missing
    settings.show_on_request({"whole": is_whole, "damaged": damaged} | _missing(found.manifest))
    _require_intact(damaged)
    _warn_if_partial(found.manifest)
    settings.hint(f"intact: {progress.text()}")


def _require_intact(damaged: list[str]) -> None:
    if damaged:
        raise Failure(
            "\n  ".join(["damaged:", *damaged]),
            exit_codes.CHECK_FAILED,
            "fetch it again, or use another backup",
        )


@backup.command("inspect")
@click.argument("source", type=_SOURCE, metavar="DIRECTORY")
@pass_settings
def inspect(settings: Settings, source: Path | str) -> None:
    """Summarize the backup in DIRECTORY from its manifest, without verifying its data. A stream, in a file or
    on stdin (-), is read to its end. Needs no cluster.

    \b
    Examples:
      kvctl backup inspect /backups/monday
      kvctl backup inspect /backups/monday -o json | jq .keys
    """
    with sources.opened(_path_of(source)) as found:
        if isinstance(found, sources.StreamSource):
            _require_intact(found.damage(sources.no_progress))
    settings.show(_facts(found.manifest))


def _facts(manifest: Manifest) -> dict[str, Any]:
    return {
        "cluster": manifest.cluster,
        "cluster_id": manifest.cluster_id,
        "created": manifest.created,
        "release": manifest.release,
        "shards": len(manifest.shards),
        "keys": manifest.keys,
        "leases": manifest.leases.rows,
        "bytes": manifest.bytes,
    } | _missing(manifest)


def _missing(manifest: Manifest) -> dict[str, Any]:
    return {"missing": manifest.missing} if manifest.missing else {}
