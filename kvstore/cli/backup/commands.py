"""`kvctl backup create`, `restore`, `verify` and `inspect`."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import click
from msgspec.structs import replace

from kvstore import __version__
from kvstore.backup.manifest import (
    FORMAT,
    LEASES,
    MANIFEST,
    RECORDS,
    UNFINISHED,
    BackupFile,
    Manifest,
    ShardFile,
)
from kvstore.backup.pace import Pace
from kvstore.cli import exit_codes
from kvstore.cli.backup import files as backup_files
from kvstore.cli.backup.files import PartFile
from kvstore.cli.backup.requests import IN_FLIGHT_MAX, has_etcd, page, records, restore_step
from kvstore.cli.backup.restoring import Restorer
from kvstore.cli.command import LazyGroup, pass_settings, warn_unused
from kvstore.cli.directory_argument import LocalDirectory
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.progress import Progress
from kvstore.client import api_calls, codec
from kvstore.client.blocking.driver import Driver
from kvstore.client.item import Item
from kvstore.client.plan import ApiCall, Kind
from kvstore.errors import Compacted, Corrupt, OutcomeUnknown, Unsupported
from kvstore.reserved import ETCD

REQUEST_S = 30.0
"""Default of --timeout: long enough that a node restart or a change of leader does not abort the run."""
ABORT_S = 600.0
KEEPALIVE_S = 30.0
"""Interval between the requests that keep the backup's revisions from being compacted. After each request, a
shard keeps its revision for four such intervals."""
RATE_MIN = 1e-6

_Part = TypeVar("_Part", bound=BackupFile)
_Read = TypeVar("_Read")
_DIRECTORY = LocalDirectory(is_written=False)


def _checked_rate(context: click.Context, option: click.Parameter, rate: float | None) -> float | None:
    if rate is not None and not rate >= RATE_MIN:
        raise click.BadParameter(f"expected a number of at least {RATE_MIN:f}")
    return rate


_rate = click.option("--rate", type=float, callback=_checked_rate, metavar="MB", help="Maximum rate in MB/s.")


@click.group(cls=LazyGroup)
def backup() -> None:
    """Back up the whole store to a directory, verify a backup, or restore one."""


@backup.command("create", short_help="Write a backup into a directory.")
@click.argument("directory", type=LocalDirectory(is_written=True))
@_rate
@pass_settings
def create(settings: Settings, directory: Path, rate: float | None) -> None:
    """Copy all keys, with their content types, remaining times to live and leases, into DIRECTORY, which must
    be empty or not exist. The backup contains each transaction completely or not at all, even across shards.
    It slows down while the store is busy.

    If the command is interrupted, run it again to resume. A backup is complete once it has a manifest.json.

    \b
    Examples:
      kvctl backup create /backups/monday
      kvctl backup create /backups/monday --rate 20
    """
    directory.mkdir(mode=0o750, parents=True, exist_ok=True)
    if (directory / MANIFEST).exists():
        raise Failure(f"{directory} holds a backup already", exit_codes.USAGE, "name another directory")
    unfinished = _checked(lambda: backup_files.read_unfinished(directory))
    if unfinished is None and not backup_files.is_vacant(directory):
        raise Failure(f"{directory} is not empty", exit_codes.USAGE, "name another directory")
    with _driver(settings) as driver, Progress("backed up", is_quiet=settings.is_quiet) as progress:
        pace = Pace(None if rate is None else rate * 1e6)
        copier = _Copier(driver, directory, pace, progress)
        cluster = driver.call(api_calls.fetch("GET", "/v1/cluster"), None)
        if unfinished is not None and unfinished.cluster_id != cluster["id"]:
            raise Failure(
                f"{directory} has an unfinished backup of another cluster, {unfinished.cluster}",
                exit_codes.USAGE,
                "name another directory",
            )
        try:
            manifest = copier.copy(unfinished or copier.begin(cluster))
        except Compacted:
            if unfinished is None:
                raise
            progress.say("kvctl: the revisions of the interrupted backup were compacted: starting over")
            backup_files.drop_unfinished(directory, unfinished)
            manifest = copier.copy(copier.begin(cluster))
        backup_files.write_manifest(directory, manifest)
    settings.show_on_request(_facts(manifest))
    settings.hint(progress.text())


@contextmanager
def _driver(settings: Settings) -> Iterator[Driver]:
    with closing(settings.driver(REQUEST_S, is_long=True)) as driver:
        try:
            yield driver
        except OutcomeUnknown as error:
            # The usual advice, to read the key back, does not apply: every step is safe to repeat.
            raise Failure(
                "the store did not answer in time: it is overloaded, or a shard lacks a majority",
                exit_codes.of_error(error),
                "see why with `kvctl doctor`; then run the same command again to resume",
            ) from error


class _Copier:
    def __init__(self, driver: Driver, directory: Path, pace: Pace, progress: Progress) -> None:
        self._driver = driver
        self._directory = directory
        self._pace = pace
        self._progress = progress
        self._unread = deque[ShardFile]()
        self._keepalive_at = 0.0

    def begin(self, cluster: dict[str, Any]) -> Manifest:
        """Asks the cluster for a consistent revision of every shard, and writes the unfinished manifest."""
        target = codec.query("/v1/backup", format=FORMAT if has_etcd(cluster) else None)
        cut = self._driver.call(api_calls.fetch("POST", target), None)
        shards = [
            ShardFile(
                f"shard-{row['id']}", shard=row["id"], revision=row["revision"], clock_ms=row["clock_ms"]
            )
            for row in cut["shards"]
        ]
        now = datetime.now(UTC).isoformat(timespec="seconds")
        unfinished = Manifest(
            cut.get("format", 1),
            __version__,
            cluster["name"],
            cluster["id"],
            now,
            BackupFile(LEASES),
            BackupFile(RECORDS),
            shards,
        )
        backup_files.write_unfinished(self._directory, unfinished)
        self._keepalive_at = time.monotonic() + KEEPALIVE_S
        return unfinished

    def copy(self, unfinished: Manifest) -> Manifest:
        """Copies the leases, the cluster's own records (such as users) and all shards, and returns the final
        manifest. Raises Compacted if a shard no longer has the revision that is being backed up."""
        self._unread = deque(unfinished.shards)
        self._sleep(0.0)
        leases = self._copy_current(unfinished.leases, self._leases(unfinished.format))
        kept = self._copy_current(unfinished.records, records(self._driver))
        shards = []
        while self._unread:
            shards.append(self._copy_shard(self._unread[0], unfinished.format))
            self._unread.popleft()
        return replace(unfinished, leases=leases, records=kept, shards=shards)

    def _sleep(self, seconds: float) -> None:
        """Sleeps, while keeping the revisions of the shards not yet copied from being compacted."""
        until = time.monotonic() + seconds
        while True:
            if time.monotonic() >= self._keepalive_at:
                self._keep_alive()
            left_s = until - time.monotonic()
            if left_s <= 0:
                return
            time.sleep(min(left_s, KEEPALIVE_S))

    def _keep_alive(self) -> None:
        self._keepalive_at = time.monotonic() + KEEPALIVE_S

        def renew(part: ShardFile) -> None:
            target = codec.query(f"/v1/backup/{part.shard}/keepalive", revision=part.revision)
            # Compacted is harmless if an earlier run has already copied this shard. If not, the error is
            # raised again when the shard is copied.
            with suppress(Compacted):
                self._driver.call(ApiCall(Kind.REPEATABLE, "PUT", target, codec.content), None)

        # In parallel: with hundreds of busy shards, sequential keepalives would leave no time to copy.
        with ThreadPoolExecutor(IN_FLIGHT_MAX, "kvctl-keepalive") as threads:
            list(threads.map(renew, self._unread))

    def _copy_current(self, part: BackupFile, pages: Iterator[list[Any]]) -> BackupFile:
        """Copies leases or records, which cannot be read as of an earlier revision. An interrupted copy
        therefore cannot be resumed, and an unfinished file is started over."""
        with closing(PartFile(self._directory / part.file)) as file:
            if not file.is_finished:
                file.restart()
                for rows in filter(None, pages):
                    file.add(rows)
                    self._sleep(0.0)
                file.finish()
            return _summed(part, file)

    def _leases(self, backup_format: int) -> Iterator[list[Any]]:
        """Yields pages of the current leases. A restore skips the keys of leases that are not among them."""
        cursor: str | None = None
        while True:
            found = self._driver.call(api_calls.fetch("GET", codec.query("/v1/leases", cursor=cursor)), None)
            # Format 1 has no place for a lease that an etcd client has taken since the backup began.
            listed = (each for each in found["leases"] if backup_format > 1 or each["lease"][0] != "{")
            yield [_lease_row(each) for each in listed]
            cursor = found.get("next")
            if cursor is None:
                return

    def _copy_shard(self, part: ShardFile, backup_format: int) -> ShardFile:
        with closing(PartFile(self._directory / part.file)) as file:
            self._progress.add(file.sum.rows, file.sum.bytes)
            after = None if file.last is None else file.last[0]
            while not file.is_finished:
                asked_at = time.monotonic()
                rows, after = self._driver.call(page(part.shard, after, part.revision, backup_format), None)
                took_s = time.monotonic() - asked_at
                size = file.add(rows) if rows else 0
                self._progress.add(len(rows), size)
                if after is None:
                    file.finish()
                self._sleep(self._pace.rest_s(took_s, len(rows), size))
            return _summed(part, file)


def _lease_row(listed: dict[str, Any]) -> list[Any]:
    row = [listed["lease"].encode(), listed["ttl_ms"]]
    return [*row, listed["owner"].encode()] if "owner" in listed else row


def _summed(part: _Part, file: PartFile) -> _Part:
    return replace(part, rows=file.sum.rows, bytes=file.sum.bytes, sha256=file.sum.sha256)


@backup.command("restore", short_help="Restore a backup into an empty cluster.")
@click.argument("directory", type=_DIRECTORY, required=False)
@click.option("--abort", is_flag=True, help="Abort the restore that is under way, and empty the store.")
@_rate
@pass_settings
def restore(settings: Settings, directory: Path | None, abort: bool, rate: float | None) -> None:
    """Restore the backup in DIRECTORY into an empty cluster, which may have any number of nodes and shards.
    Until the restore is complete, the cluster refuses other requests, even after restarts.

    If the command is interrupted, run it again to resume, or use --abort. Times to live count from the
    restore, leases get their full TTL, and locks are free, except those of etcd's clients. Users and roles
    are added to the cluster's own.

    \b
    Examples:
      kvctl backup restore /backups/monday
      kvctl backup restore --abort
    """
    if abort == (directory is not None):
        raise click.UsageError("give either DIRECTORY or --abort")
    with _driver(settings) as driver, Progress("restored", is_quiet=settings.is_quiet) as progress:
        if directory is None:
            warn_unused("with --abort", "rate")
            driver.call(restore_step("abort"), ABORT_S)
            return
        manifest = _manifest(directory)
        damaged = backup_files.damage(directory, manifest, lambda rows, size: None)
        if damaged:
            raise _damaged(damaged)
        Restorer(driver, directory, manifest, progress).run(_stored(settings), rate)
    settings.show_on_request(_facts(manifest))
    settings.hint(progress.text())


def _stored(settings: Settings) -> Iterator[Item]:
    with settings.client(is_long=True) as client:
        timeout_s = settings.timeout(REQUEST_S)
        # Whether the first scan includes this prefix depends on the feature level.
        yield from (item for item in client.scan(timeout=timeout_s) if not item.key.startswith(ETCD))
        yield from client.scan(prefix=ETCD, timeout=timeout_s)


@backup.command("verify")
@click.argument("directory", type=_DIRECTORY)
@pass_settings
def verify(settings: Settings, directory: Path) -> None:
    """Read every byte of the backup in DIRECTORY. If a file is missing or damaged, it is named and the exit
    code is 7. Needs no cluster.

    \b
    Example:
      kvctl backup verify /backups/monday
    """
    manifest = _manifest(directory)
    with Progress("verified", is_quiet=settings.is_quiet) as progress:
        damaged = backup_files.damage(directory, manifest, progress.add)
    settings.show_on_request({"whole": not damaged, "damaged": damaged})
    if damaged:
        raise _damaged(damaged)
    settings.hint(f"intact: {progress.text()}")


def _damaged(found: list[str]) -> Failure:
    return Failure("\n  ".join(["damaged:", *found]), exit_codes.CHECK_FAILED, "use another backup")


@backup.command("inspect")
@click.argument("directory", type=_DIRECTORY)
@pass_settings
def inspect(settings: Settings, directory: Path) -> None:
    """Summarize the backup in DIRECTORY from its manifest, without verifying its data. Needs no cluster.

    \b
    Examples:
      kvctl backup inspect /backups/monday
      kvctl backup inspect /backups/monday -o json | jq .keys
    """
    settings.show(_facts(_manifest(directory)))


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
    }


def _manifest(directory: Path) -> Manifest:
    try:
        return _checked(lambda: backup_files.read_manifest(directory))
    except FileNotFoundError:
        step = f"finish it: kvctl backup create {directory}"
        is_begun = (directory / UNFINISHED).exists()
        found = "holds a backup that was not finished" if is_begun else "holds no backup"
        raise Failure(f"{directory} {found}", exit_codes.CHECK_FAILED, step if is_begun else None) from None


def _checked(read: Callable[[], _Read]) -> _Read:
    try:
        return read()
    except (Corrupt, Unsupported) as error:
        raise Failure(str(error), exit_codes.CHECK_FAILED) from error
