"""doctor: is everything well, and what to do if not."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from pathlib import Path

import click

from kvstore.backup.manifest import MANIFEST, Manifest
from kvstore.cli import exit_codes, output
from kvstore.cli.backup.files import incomplete, read_manifest
from kvstore.cli.command import Command, pass_settings, warn_unused
from kvstore.cli.failures import Quiet
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.monitoring import doctor_checks as checkup
from kvstore.cli.monitoring import samples as survey
from kvstore.errors import Corrupt, Unsupported

LOOK_S = 1.0
"""Between two looks: what grows, and how fast, is seen by comparing them."""
_COLORS = {checkup.OK: "green", checkup.WARNING: "yellow", checkup.FAILED: "red"}


@click.command(cls=Command, short_help="Check the cluster, and say what to do.")
@click.option("--backups", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="DIR",
              help="Where backups are made, each in a directory: check this cluster's newest.")  # fmt: skip
@click.option("--backup-age", "age_s", type=DURATION, default="25h", show_default=True, metavar="DURATION",
              help="The age from which on that check fails.")  # fmt: skip
@pass_settings
def doctor(settings: Settings, backups: Path | None, age_s: float) -> None:
    """Look at the cluster for a second and print one line for each check, with what to do where it fails:
    nodes, leaders, whether the store is open, replicas and their number, lag, transactions, disk space,
    sync times, processor, open files, clocks, versions, interpreter, settings. Changes nothing.

    Exits 7 if a check fails. A warning can wait, and is no failure.

    \b
    Examples:
      kvctl doctor
      kvctl doctor -o json | jq '.checks[] | select(.state != "ok")'
      kvctl doctor --backups /backups || notify-somebody
    """
    from kvstore.cli.monitoring import (
        stored_patterns,  # loads the limiter, which `kvctl --help` does not need
    )

    if backups is None:
        warn_unused("without --backups: no backup is checked", "age_s")
    with settings.client() as client:
        before = survey.take(client, settings)
        time.sleep(LOOK_S)
        findings = checkup.examine(before, survey.take(client, settings))
        findings.append(stored_patterns.check(client))
    if backups is not None:
        findings.append(_newest_backup(backups, before.cluster.get("id"), age_s))
    if settings.form() == "table":
        _print(findings, has_color=settings.has_color and output.is_terminal())
    else:
        output.show_rows(settings.form(), "checks", [each._asdict() for each in findings], ())
    if any(each.state == checkup.FAILED for each in findings):
        raise Quiet(exit_codes.CHECK_FAILED)


def _newest_backup(backups: Path, cluster_id: str | None, age_s: float) -> checkup.Finding:
    """By the manifests and the sizes of the files: `backup verify` reads their content."""
    own, unreadable, other_count = list[tuple[datetime, Path, Manifest]](), list[Path](), 0
    for directory in sorted(each.parent for each in backups.glob(f"*/{MANIFEST}")):
        try:
            whole = read_manifest(directory)
        except (Corrupt, Unsupported, OSError):
            unreadable.append(directory)
            continue
        if whole.cluster_id == cluster_id:
            own.append((datetime.fromisoformat(whole.created), directory, whole))
        else:
            other_count += 1
    if not own:
        rest = f" ({other_count} of other clusters, {len(unreadable)} unreadable)"
        found = f"none in {backups}{rest if other_count or unreadable else ''}"
        return checkup.Finding("backup", checkup.FAILED, found, "kvctl backup create DIR")
    created, directory, whole = max(own, key=lambda each: each[:2])
    if lacking := incomplete(directory, whole):
        found = (
            f"the last one, {directory}, has {len(lacking)} missing or damaged file(s), such as {lacking[0]}"
        )
        return checkup.Finding("backup", checkup.FAILED, found, "kvctl backup create DIR")
    finding = checkup.backup_age(created, datetime.now(UTC), age_s)
    if finding.state == checkup.OK and unreadable:
        found = f"{finding.found}; the manifest of {unreadable[0]} cannot be read"
        return checkup.Finding("backup", checkup.WARNING, found, f"kvctl backup verify {unreadable[0]}")
    return finding


def _print(findings: list[checkup.Finding], *, has_color: bool) -> None:
    width = max(len(each.check) for each in findings)
    for each in findings:
        state = f"{each.state:<7}"
        step = f" -> {each.next}" if each.next else ""
        shown = click.style(state, fg=_COLORS[each.state]) if has_color else state
        click.echo(f"{shown}  {each.check:<{width}}  {output.cell(each.found + step)}")
