"""backup create, restore, verify, inspect."""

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
    Manifest,
    Part,
    ShardPart,
)
from kvstore.backup.pace import Pace
from kvstore.cli import exit_codes, output
from kvstore.cli.backup import files as backup_files
from kvstore.cli.backup.files import PartFile
from kvstore.cli.backup.requests import SENT_MAX, page, records, restore_step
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

REQUEST_S = 30.0
"""Of --timeout: a node that is renewed or a leader that moves ends no long run."""
ABORT_S = 600.0
KEEPALIVE_S = 30.0
"""A quarter of the time for which shards keep a backup's revisions."""
RATE_MIN = 1e-6

_Part = TypeVar("_Part", bound=Part)
_Read = TypeVar("_Read")
_DIRECTORY = LocalDirectory(is_written=False)


def _checked_rate(context: click.Context, option: click.Parameter, rate: float | None) -> float | None:
    if rate is not None and not rate >= RATE_MIN:
        raise click.BadParameter(f"expected a number of at least {RATE_MIN:f}")
    return rate


_rate = click.option("--rate", type=float, callback=_checked_rate, metavar="MB", help="At most so many MB/s.")


@click.group(cls=LazyGroup, short_help="Keep a copy of the whole store in files.")
def backup() -> None:
    """Copy the whole store into a directory, and see whether such a copy is whole."""


@backup.command("create")
@click.argument("directory", type=LocalDirectory(is_written=True))
@_rate
@pass_settings
def create(settings: Settings, directory: Path, rate: float | None) -> None:
    """Copy all keys, with content type, what they have yet to live, and their leases, into DIRECTORY, which
    is empty or does not exist. What one transaction wrote is in the copy whole or not at all, also over
    shards. It rests whenever the store is busy with others.

    If it is interrupted, the same command goes on. Only a directory with a manifest.json is a backup.

    \b
    Examples:
      kvctl backup create /backups/monday
      kvctl backup create /backups/monday --rate 20
    """
    directory.mkdir(mode=0o750, parents=True, exist_ok=True)
    if (directory / MANIFEST).exists():
        raise Failure(f"{directory} holds a backup already", exit_codes.USAGE, "name another directory")
    begun = _whole(lambda: backup_files.read_unfinished(directory))
    if begun is None and not backup_files.is_vacant(directory):
        raise Failure(f"{directory} is not empty", exit_codes.USAGE, "name another directory")
    with _driver(settings) as driver, Progress("backed up", is_quiet=settings.is_quiet) as progress:
        pace = Pace(None if rate is None else rate * 1e6)
        copier = _Copier(driver, directory, pace, progress)
        cluster = driver.call(api_calls.fetch("GET", "/v1/cluster"), None)
        if begun is not None and begun.cluster_id != cluster["id"]:
            raise Failure(
                f"{directory} has the beginning of a backup of another cluster, {begun.cluster}",
                exit_codes.USAGE,
                "name another directory",
            )
        try:
            whole = copier.copy(begun or copier.begin(cluster))
        except Compacted:
            if begun is None:
                raise
            progress.say(
                "kvctl: what the interrupted backup has begun with is no longer kept: beginning anew"
            )
            backup_files.drop_unfinished(directory, begun)
            whole = copier.copy(copier.begin(cluster))
        backup_files.write_manifest(directory, whole)
    if settings.output is not None:
        output.show(settings.form(), _facts(whole))
    output.hint(progress.text(), is_quiet=settings.is_quiet)


@contextmanager
def _driver(settings: Settings) -> Iterator[Driver]:
    with closing(settings.driver(REQUEST_S, is_long=True)) as driver:
        try:
            yield driver
        except OutcomeUnknown as error:
            # The usual advice, to read the key back, means nothing here: every step may be repeated.
            raise Failure(
                "the store did not answer in time: it is overloaded, or a shard lacks a majority",
                exit_codes.of_error(error),
                "see why with `kvctl doctor`; then the same command goes on",
            ) from error


class _Copier:
    def __init__(self, driver: Driver, directory: Path, pace: Pace, progress: Progress) -> None:
        self._driver = driver
        self._directory = directory
        self._pace = pace
        self._progress = progress
        self._unread = deque[ShardPart]()
        self._keepalive_at = 0.0

    def begin(self, cluster: dict[str, Any]) -> Manifest:
        """Have the revisions named that all is read at."""
        cut = self._driver.call(api_calls.fetch("POST", "/v1/backup"), None)
        shards = [
            ShardPart(
                f"shard-{row['id']}", shard=row["id"], revision=row["revision"], clock_ms=row["clock_ms"]
            )
            for row in cut["shards"]
        ]
        now = datetime.now(UTC).isoformat(timespec="seconds")
        begun = Manifest(
            FORMAT, __version__, cluster["name"], cluster["id"], now, Part(LEASES), Part(RECORDS), shards
        )
        backup_files.write_unfinished(self._directory, begun)
        self._keepalive_at = time.monotonic() + KEEPALIVE_S
        return begun

    def copy(self, begun: Manifest) -> Manifest:
        """Raises: Compacted, if a shard no longer keeps the history of its revision."""
        self._unread = deque(begun.shards)
        self._rest(0.0)
        leases = self._copy_present(begun.leases, self._leases())
        kept = self._copy_present(begun.records, records(self._driver))
        shards = []
        while self._unread:
            shards.append(self._copy_shard(self._unread[0]))
            self._unread.popleft()
        return replace(begun, leases=leases, records=kept, shards=shards)

    def _rest(self, seconds: float) -> None:
        """Sleep, and keep the revisions of unread shards alive meanwhile."""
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

        def renew(part: ShardPart) -> None:
            target = codec.query(f"/v1/backup/{part.shard}/keepalive", revision=part.revision)
            # An earlier run may have finished this shard. If not, reading it fails.
            with suppress(Compacted):
                self._driver.call(ApiCall(Kind.REPEATABLE, "PUT", target, codec.content), None)

        # One after the other, hundreds of busy shards would leave no time to read any.
        with ThreadPoolExecutor(SENT_MAX, "kvctl-keepalive") as threads:
            list(threads.map(renew, self._unread))

    def _copy_present(self, part: Part, pages: Iterator[list[Any]]) -> Part:
        """What is there now, and not at a revision: all of it by one run."""
        with closing(PartFile(self._directory / part.file)) as file:
            if not file.is_finished:
                file.restart()
                for rows in filter(None, pages):
                    file.add(rows)
                    self._rest(0.0)
                file.finish()
            return _summed(part, file)

    def _leases(self) -> Iterator[list[Any]]:
        """A lease that has ended since the beginning takes its keys with it."""
        cursor: str | None = None
        while True:
            found = self._driver.call(api_calls.fetch("GET", codec.query("/v1/leases", cursor=cursor)), None)
            yield [_lease_row(each) for each in found["leases"]]
            cursor = found.get("next")
            if cursor is None:
                return

    def _copy_shard(self, part: ShardPart) -> ShardPart:
        with closing(PartFile(self._directory / part.file)) as file:
            self._progress.add(file.sum.rows, file.sum.bytes)
            after = None if file.last is None else file.last[0]
            while not file.is_finished:
                asked_at = time.monotonic()
                rows, after = self._driver.call(page(part.shard, after, part.revision), None)
                took_s = time.monotonic() - asked_at
                size = file.add(rows) if rows else 0
                self._progress.add(len(rows), size)
                if after is None:
                    file.finish()
                self._rest(self._pace.rest_s(took_s, len(rows), size))
            return _summed(part, file)


def _lease_row(listed: dict[str, Any]) -> list[Any]:
    row = [listed["lease"].encode(), listed["ttl_ms"]]
    return [*row, listed["owner"].encode()] if "owner" in listed else row


def _summed(part: _Part, file: PartFile) -> _Part:
    return replace(part, rows=file.sum.rows, bytes=file.sum.bytes, sha256=file.sum.sha256)


@backup.command("restore")
@click.argument("directory", type=_DIRECTORY, required=False)
@click.option("--abort", is_flag=True, help="Give up the restore that is under way, and empty the store.")
@_rate
@pass_settings
def restore(settings: Settings, directory: Path | None, abort: bool, rate: float | None) -> None:
    """Fill an empty cluster with the backup in DIRECTORY. It may have any number of nodes and shards. Until
    all is there the cluster answers nobody else, whatever restarts.

    If it is interrupted, the same command goes on, and --abort gives it up. A time to live counts from the
    restore, leases have their full TTL, locks are free. Users and roles are added to the cluster's own.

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
        whole = _manifest(directory)
        damaged = backup_files.damage(directory, whole, lambda rows, size: None)
        if damaged:
            raise _damaged(damaged)
        Restorer(driver, directory, whole, progress).run(_stored(settings), rate)
    if settings.output is not None:
        output.show(settings.form(), _facts(whole))
    output.hint(progress.text(), is_quiet=settings.is_quiet)


def _stored(settings: Settings) -> Iterator[Item]:
    with settings.client(is_long=True) as client:
        yield from client.scan(timeout=settings.timeout(REQUEST_S))


@backup.command("verify")
@click.argument("directory", type=_DIRECTORY)
@pass_settings
def verify(settings: Settings, directory: Path) -> None:
    """Read the backup in DIRECTORY to the last byte. Exits 7 if anything is missing or was changed, and names
    it. Needs no cluster.

    \b
    Example:
      kvctl backup verify /backups/monday
    """
    whole = _manifest(directory)
    with Progress("verified", is_quiet=settings.is_quiet) as progress:
        damaged = backup_files.damage(directory, whole, progress.add)
    if settings.output is not None:
        output.show(settings.form(), {"whole": not damaged, "damaged": damaged})
    if damaged:
        raise _damaged(damaged)
    output.hint(f"whole: {progress.text()}", is_quiet=settings.is_quiet)


def _damaged(found: list[str]) -> Failure:
    return Failure("\n  ".join(["damaged:", *found]), exit_codes.CHECK_FAILED, "use another backup")


@backup.command("inspect")
@click.argument("directory", type=_DIRECTORY)
@pass_settings
def inspect(settings: Settings, directory: Path) -> None:
    """Say what the backup in DIRECTORY holds, by its manifest: `verify` reads the rest. Needs no cluster.

    \b
    Examples:
      kvctl backup inspect /backups/monday
      kvctl backup inspect /backups/monday -o json | jq .keys
    """
    output.show(settings.form(), _facts(_manifest(directory)))


def _facts(whole: Manifest) -> dict[str, Any]:
    return {
        "cluster": whole.cluster,
        "cluster_id": whole.cluster_id,
        "created": whole.created,
        "release": whole.release,
        "shards": len(whole.shards),
        "keys": whole.keys,
        "leases": whole.leases.rows,
        "bytes": whole.bytes,
    }


def _manifest(directory: Path) -> Manifest:
    try:
        return _whole(lambda: backup_files.read_manifest(directory))
    except FileNotFoundError:
        step = f"finish it: kvctl backup create {directory}"
        is_begun = (directory / UNFINISHED).exists()
        found = "holds a backup that was not finished" if is_begun else "holds no backup"
        raise Failure(f"{directory} {found}", exit_codes.CHECK_FAILED, step if is_begun else None) from None


def _whole(read: Callable[[], _Read]) -> _Read:
    try:
        return read()
    except (Corrupt, Unsupported) as error:
        raise Failure(str(error), exit_codes.CHECK_FAILED) from error
