"""quarantine lift, quarantine lost: decide about the replicas of a stopped node, offline."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.responses import shard_name
from kvstore.cli.command import Command, LazyGroup, pass_settings
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.errors import DiskFull, Fatal
from kvstore.files import explained

if TYPE_CHECKING:
    from kvstore.node.repair.verdicts import Finding
    from kvstore.store import Engines

_DIRECTORY = click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False))
_YES = click.option("--yes", "is_sure", is_flag=True, help="Do it; else only say what would be done.")


@click.group(cls=LazyGroup, short_help="Decide about a stopped node's replicas, offline.")
def quarantine() -> None:
    """Decide about quarantined or lost replicas of a stopped node, offline. With a majority of a shard alive,
    `kvctl shard rebuild` is the simpler way."""


@quarantine.command("lift", cls=Command)
@_DIRECTORY
@_YES
@pass_settings
def lift(settings: Settings, directory: str, is_sure: bool) -> None:
    """Take back a quarantine that was a mistake: wrong permissions, say, and no damage. DIR is the data
    directory of a node that is stopped; no other node is asked.

    Every quarantined replica is read whole, its log and its tablet. It may come back if all that it ever
    acknowledged is there, it was not taken out for damage, and nothing has taken its place. Exits 7 if some
    may not.

    \b
    Examples:
      kvctl quarantine lift /var/lib/kvstore/n1
      kvctl quarantine lift /var/lib/kvstore/n1 --yes
    """
    from kvstore.files import OsFiles
    from kvstore.node.repair import verdicts

    files = OsFiles()
    with held_by_its_owner(directory), verdicts.stopped_node(files, directory) as held:
        findings = verdicts.judge(files, _engines(files, directory), held)
        whole = [finding for finding in findings if finding.objection is None]
        if is_sure and whole:
            verdicts.lift(files, held, whole)
    output.show_rows(
        settings.form(),
        "replicas",
        [_row(finding, is_lifted=is_sure) for finding in findings],
        ("shard", "replica", "log", "tablet", "state", "why"),
    )
    if len(whole) < len(findings):
        raise Failure(
            f"{len(findings) - len(whole)} of {len(findings)} replicas must stay in quarantine",
            exit_codes.CHECK_FAILED,
            "with a majority of its shard alive, a replica is made anew: kvctl shard rebuild SHARD NODE",
        )
    if not findings:
        output.hint("no replica is in quarantine", is_quiet=settings.is_quiet)
    elif not is_sure:
        output.hint("nothing is changed yet: add --yes", is_quiet=settings.is_quiet)


@quarantine.command("lost", cls=Command)
@_DIRECTORY
@_YES
@pass_settings
def lost(settings: Settings, directory: str, is_sure: bool) -> None:
    """Say that the log or the tablets that DIR lacks are gone for good. A node does not start without them,
    since their disk may only not be mounted. After this it starts, with the replicas concerned in quarantine,
    and `kvctl shard rebuild` makes them anew from the others.

    \b
    Examples:
      kvctl quarantine lost /var/lib/kvstore/n1
      kvctl quarantine lost /var/lib/kvstore/n1 --yes
    """
    from kvstore.files import OsFiles
    from kvstore.node.repair import verdicts

    files = OsFiles()
    with held_by_its_owner(directory), verdicts.stopped_node(files, directory) as held:
        found = verdicts.missing(files, _engines(files, directory), held)
        if is_sure and found:
            verdicts.give_up(files, held, found)
    state = "given up" if is_sure else "missing"
    rows = [{"shard": shard_name(shard), "state": state, "why": why} for (shard, _), why in found.items()]
    output.show_rows(settings.form(), "replicas", rows, ("shard", "state", "why"))
    if not found:
        output.hint("nothing is missing", is_quiet=settings.is_quiet)
    elif not is_sure:
        output.hint("nothing is changed yet: add --yes", is_quiet=settings.is_quiet)


def _row(finding: Finding, *, is_lifted: bool) -> dict[str, Any]:
    is_whole = finding.objection is None
    return {
        "shard": shard_name(finding.key[0]),
        "replica": finding.replica,
        "log": f"{finding.first}..{finding.last}",
        "tablet": finding.applied,
        "state": ("lifted" if is_lifted else "whole") if is_whole else "stays",
        "why": finding.objection or finding.reason,
    }


def _engines(files: Any, directory: str) -> Engines:
    """What the node keeps its tablets in, as they show."""
    from kvstore.store import MemoryEngines, RocksEngines
    from kvstore.store.engine.interface import kinds_of

    is_memory = any(
        "memory" in kinds_of(files, str(tablet)) for tablet in Path(directory, "tablets").glob("*")
    )
    return MemoryEngines(files) if is_memory else RocksEngines(files)


@contextmanager
def held_by_its_owner(directory: str) -> Iterator[None]:
    """What root makes there belongs to whom the directory belongs to: the node could not read it else. Errors
    of the disk and of the data end the command with one line."""
    try:
        of_root = {each.lstat().st_ino for each in _owned_by_root(directory)}
        yield
        owner = os.stat(Path(directory, "identity"))
        for each in _owned_by_root(directory) if owner.st_uid else ():
            if each.lstat().st_ino not in of_root:
                os.chown(each, owner.st_uid, owner.st_gid, follow_symlinks=False)
    except OSError as error:
        raise Failure(explained(error)) from error
    except (Fatal, DiskFull) as error:
        raise Failure(str(error)) from error


def _owned_by_root(directory: str) -> list[Path]:
    if os.geteuid() != 0:
        return []
    return [each for each in Path(directory).rglob("*") if each.lstat().st_uid == 0]
