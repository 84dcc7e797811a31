"""`kvctl backup follow`, and what `inspect` and `verify` show of its directory."""

import re
from functools import partial
from pathlib import Path
from typing import Any

import click

from kvstore.backup.archive.catalog import Catalog
from kvstore.backup.archive.following import Archiver, Options
from kvstore.backup.archive.moments import text_of
from kvstore.backup.archive.verifying import verified
from kvstore.backup.errors import checked
from kvstore.backup.full import folder
from kvstore.backup.full.sources import require_intact
from kvstore.backup_format.messages import CHANGE_READER_NAME
from kvstore.base.runtime import systemd
from kvstore.cli import output
from kvstore.cli.backup.options import REQUEST_S, rate_option
from kvstore.cli.command import Command, warn_unused
from kvstore.cli.directory_argument import LocalDirectory
from kvstore.cli.failures import writing_to
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.processes.child import graceful_termination
from kvstore.cli.progress import Progress, show


def _checked_name(context: click.Context, option: click.Parameter, name: str | None) -> str | None:
    if name is not None and not re.fullmatch(CHANGE_READER_NAME, name):
        raise click.BadParameter("expected a letter or digit, and up to 63 more of A-Z a-z 0-9 . _ -")
    return name


@click.command("follow", cls=Command)
@click.argument("directory", type=LocalDirectory(is_written=True))
@click.option("--keep", type=click.IntRange(min=1), default=7, show_default=True, metavar="N",
              help="Keep N full backups, and the changes of N - 1 times --full-every at least.")  # fmt: skip
@click.option("--full-every", "full_every_s", type=DURATION, default="24h", show_default=True,
              help="Time between full backups.")  # fmt: skip
@click.option("--file-every", "file_every_s", type=DURATION, default="1m", show_default=True,
              help="Time after which a file of changes is finished, and can be copied.")  # fmt: skip
@click.option("--name", callback=_checked_name,
              help="Its name in the cluster's metrics; by default the one that it had before.")  # fmt: skip
@click.option("--await-restore", "awaits_restore", is_flag=True, envvar="KVCTL_AWAIT_RESTORE",
              help="Wait for a cluster that is away or new (or KVCTL_AWAIT_RESTORE=1).")  # fmt: skip
@rate_option
def follow(settings: Settings, /, directory: Path, **options: Any) -> None:
    """Take a full backup into DIRECTORY, and then record every change, until the command is stopped. `kvctl
    backup restore --at` can then restore any moment, to about a second.

    After a stop or a crash, run it again: it resumes at the last moment that it recorded. If the cluster has
    compacted the later changes, it says so and begins with a new full backup. --rate applies to full backups
    only.

    It refuses the archive of another cluster. With --await-restore it waits until this cluster is restored,
    moves that archive to DIRECTORY/earlier/ID, where it is never pruned, and goes on.

    It connects only to the addresses that you give, so name several nodes in --endpoints.

    \b
    Examples:
      kvctl backup follow /backups/archive
      kvctl backup follow /backups/archive --full-every 6h --keep 8 --name archive
    """
    warn_unused("with follow, which only writes messages to stderr", "output")
    with writing_to(directory), graceful_termination(), folder.locked(directory):
        connect = partial(settings.driver, REQUEST_S, is_long=True)
        systemd.report(f"following into {directory}")
        Archiver(directory, Options(**options), connect, partial(show, is_quiet=settings.is_quiet)).run()


def inspect(settings: Settings, directory: Path) -> None:
    catalog = checked(lambda: Catalog(directory))
    catalog.require_moments()
    for problem in catalog.problems:
        output.warn(problem)
    newest = catalog.manifests[catalog.runs[-1][-1].full]
    facts = {
        "cluster": newest.cluster,
        "cluster_id": newest.cluster_id,
        "full_backups": len(catalog.manifests),
        "bytes": catalog.bytes,
        "newest": text_of(catalog.spans[-1].last_ms),
    }
    if settings.form() == "table":
        settings.show(facts)
        click.echo()
        output.table(["restores from", "to"], ([*each.values()] for each in _moments(catalog)))
    else:
        settings.show(facts | {"moments": _moments(catalog), "damaged": catalog.problems})


def verify(settings: Settings, directory: Path) -> None:
    with Progress("verified", is_quiet=settings.is_quiet) as progress:
        catalog = checked(lambda: verified(directory, progress.add))
    is_whole = bool(catalog.runs) and not catalog.problems
    settings.show_on_request({"whole": is_whole, "damaged": catalog.problems, "moments": _moments(catalog)})
    catalog.require_moments()
    spans = [f"{each['from']} to {each['to']}" for each in _moments(catalog)]
    if catalog.problems:
        lines = [*catalog.problems, *(f"still restores {span}" for span in spans)]
        if catalog.splice_count == len(catalog.problems):
            require_intact(lines, "restore only the moments listed: every copy of the archive has this fault")
        require_intact(lines)
    settings.hint(progress.text())
    settings.tell(f"intact; restores {', '.join(spans)}")


def _moments(catalog: Catalog) -> list[dict[str, str]]:
    return [{"from": text_of(span.first_ms), "to": text_of(span.last_ms)} for span in catalog.spans]
