"""`kvctl doctor`: checks the cluster's health and suggests remedies."""

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvstore.backup.full.files import incomplete, read_manifest
from kvstore.backup_format.manifest import MANIFEST, Manifest
from kvstore.base.encoding.cluster_status import ClusterRow, decode_status
from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command, warn_unused
from kvstore.cli.failures import Quiet
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.monitoring import protection, samples
from kvstore.errors import Corrupt, KvError, Unsupported
from kvstore.service.diagnosis import checks, links
from kvstore.service.diagnosis.checks import FAILED, OK, WARNING, Finding

if TYPE_CHECKING:
    from kvstore.client.blocking.client import Client
    from kvstore.service.diagnosis.samples import ClusterSample

INTERVAL_S = 1.0
"""Time between the two samples whose difference shows rates and trends."""
_COLORS = {OK: "green", WARNING: "yellow", FAILED: "red"}


@click.command(cls=Command)
@click.option("--backups", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="DIR",
              help="Directory with one subdirectory per backup: check this cluster's newest.")  # fmt: skip
@click.option("--backup-age", "age_s", type=DURATION, default="25h", show_default=True,
              help="Maximum age of the newest backup.")  # fmt: skip
@click.option("--links", "shows_links", is_flag=True, help="Print the round trips between all nodes instead.")
def doctor(settings: Settings, backups: Path | None, age_s: float, shows_links: bool) -> None:
    """Observe the cluster for a second and print one line per check, with a remedy for each problem. Checks
    nodes, links, leaders and what they avoid, whether the store is serving, replicas and their number,
    splits, lag, transactions, disk space, sync times, processor, open files, clocks, versions, interpreter,
    settings, ports, authentication, backups, schedules, and whether a shard depends on one zone or machine.
    Changes nothing.

    Exits 7 if a check fails. Warnings do not affect the exit code.

    \b
    Examples:
      kvctl doctor
      kvctl doctor --links
      kvctl doctor -o json | jq '.checks[] | select(.state != "ok")'
      kvctl doctor --backups /backups || notify-somebody
    """
    if backups is None:
        warn_unused("without --backups: no backup is checked", "age_s")
    elif shows_links:
        raise click.UsageError("--links runs no checks: leave out --backups")
    with settings.client() as client:
        if shows_links:
            _print_links(links.matrix(samples.take(client, settings)), settings)
            return
        findings = findings_of(client, settings)
        if backups is not None:
            cluster_id = decode_status(client.fetch("GET", "/v1/cluster"), ClusterRow).id
            findings = [each for each in findings if each.check != "backup"]
            findings.append(_newest_backup(backups, cluster_id, _cluster_time(client), age_s))
    if settings.form() == "table":
        _print(findings, has_color=settings.has_color and output.is_terminal())
    else:
        settings.show_rows("checks", [each._asdict() for each in findings], ())
    if any(each.state == FAILED for each in findings):
        raise Quiet(exit_codes.CHECK_FAILED)


def findings_of(client: Client, settings: Settings) -> list[Finding]:
    before = samples.take(client, settings)
    if address := links.better_witness(before):
        with settings.client_of(address) as other:
            return _examine(before, other, settings)
    return _examine(before, client, settings)


def _examine(before: ClusterSample, client: Client, settings: Settings) -> list[Finding]:
    time.sleep(INTERVAL_S)
    now = samples.take(client, settings, before)
    stored = _stored(client, now)
    return [*checks.examine(before, now), *stored, _authentication(client, now), protection.backup(now)]


def _stored(client: Client, now: ClusterSample) -> list[Finding]:
    """These checks scan all shards. Without a leader, each scan would last until its timeout."""
    # These modules are imported here, because they are slow to load and --help does not need them.
    from kvstore.cli.monitoring import stored_experiments, stored_patterns, stored_schedules

    # No program can declare a schedule at a standby.
    kinds = [stored_patterns, stored_experiments, *([] if now.cluster.standby else [stored_schedules])]
    if now.cluster.shards_without_leader:
        found, step = "not checked, because a shard has no leader", "run doctor again when all shards answer"
        return [Finding(each.CHECK, WARNING, found, step) for each in kinds]
    return [each.check(client) for each in kinds]


def _authentication(client: Client, now: ClusterSample) -> Finding:
    cause = "no leader"
    try:
        if now.cluster.meta_leader is not None:
            return protection.authentication(now, client.fetch("GET", "/v1/auth")["mode"])
    except KvError as error:
        cause = error.code
    found = f"the mode cannot be read ({cause})"
    return Finding("authentication", WARNING, found, "run doctor again when the meta shard answers")


def _cluster_time(client: Client) -> datetime:
    from kvstore.backup.clocks import measure_skew_ms
    from kvstore.cli.progress import show

    skew = timedelta(milliseconds=measure_skew_ms(client._driver, show))
    return datetime.now(UTC) - skew


def _newest_moment(directory: Path, cluster_id: str | None, now: datetime, age_s: float) -> Finding:
    """Checks the directory of `kvctl backup follow`, as `kvctl backup inspect` does."""
    from kvstore.backup.archive.catalog import Catalog
    from kvstore.backup.archive.moments import text_of
    from kvstore.backup.errors import checked

    catalog, verify = checked(lambda: Catalog(directory)), f"kvctl backup verify {directory}"
    if not catalog.runs or catalog.manifests[catalog.runs[-1][-1].full].cluster_id != cluster_id:
        return Finding("backup", FAILED, f"{directory} restores no moment of this cluster", verify)
    newest = text_of(catalog.spans[-1].last_ms - checked(catalog.newest_skew_ms))
    found = f"the newest moment that can be restored is {newest}"
    if checks.backup_age(datetime.fromisoformat(newest), now, age_s).state != OK:
        return Finding("backup", FAILED, found, f"kvctl backup follow {directory}")
    if catalog.problems:
        return Finding("backup", WARNING, f"{found}; {catalog.problems[0]}", verify)
    return Finding("backup", OK, found)


def _newest_backup(backups: Path, cluster_id: str | None, now: datetime, age_s: float) -> Finding:
    """Checks the newest backup that is not partial, by its manifest and file sizes only."""
    from kvstore.backup.archive import layout

    if layout.is_archive(backups):
        return _newest_moment(backups, cluster_id, now, age_s)
    own, unreadable, other_count = list[tuple[datetime, Path, Manifest]](), list[Path](), 0
    manifests = [*backups.glob(f"*/{MANIFEST}")] or backups.glob(MANIFEST)
    for directory in sorted(each.parent for each in manifests):
        try:
            manifest = read_manifest(directory)
        except Corrupt, Unsupported, OSError:
            unreadable.append(directory)
            continue
        if manifest.missing:
            continue
        if manifest.cluster_id == cluster_id:
            own.append((datetime.fromisoformat(manifest.created), directory, manifest))
        else:
            other_count += 1
    if not own:
        rest = f" ({other_count} from other clusters, {len(unreadable)} unreadable)"
        found = f"no backup in {backups}{rest if other_count or unreadable else ''}"
        return Finding("backup", FAILED, found, "kvctl backup create DIR")
    created, directory, manifest = max(own, key=lambda each: each[:2])
    if lacking := incomplete(directory, manifest):
        found = (
            f"the newest, {directory}, has {len(lacking)} missing or damaged file(s), such as {lacking[0]}"
        )
        return Finding("backup", FAILED, found, "kvctl backup create DIR")
    finding = checks.backup_age(created, now, age_s)
    if finding.state == OK and unreadable:
        found = f"{finding.found}; the manifest of {unreadable[0]} cannot be read"
        return Finding("backup", WARNING, found, f"kvctl backup verify {unreadable[0]}")
    return finding


def _print(findings: list[Finding], *, has_color: bool) -> None:
    width = max(len(each.check) for each in findings)
    for each in findings:
        state = f"{each.state:<7}"
        step = f" -> {each.next}" if each.next else ""
        shown = click.style(state, fg=_COLORS[each.state]) if has_color else state
        click.echo(f"{shown}  {each.check:<{width}}  {output.cell(each.found + step)}")


def _print_links(matrix: links.Matrix, settings: Settings) -> None:
    if not matrix:
        settings.tell("no node reports a link: that takes two nodes")
    if settings.form() != "table":
        rows = [{"from": a, "to": b, "round_trip_ms": ms} for a in matrix for b, ms in matrix[a].items()]
        settings.show_rows("links", rows, ("from", "to", "round_trip_ms"))
    elif matrix:
        peers = sorted({*matrix}.union(*matrix.values()))
        cells = {
            node: {peer: "no link" if ms is None else f"{ms:.1f} ms" for peer, ms in row.items()}
            for node, row in matrix.items()
        }
        output.table(["from", *peers], [[node, *map(row.get, peers)] for node, row in cells.items()])
