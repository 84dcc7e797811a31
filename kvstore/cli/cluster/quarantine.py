"""`kvctl quarantine lift`, `lost` and `export`: offline repair of a stopped node's data directory.

A node quarantines a replica whose data on disk it cannot trust: the replica then neither votes nor
acknowledges writes. A tablet is the database that holds one replica's keys.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.stopped_node import engines_of, open_data_directory, warn_of_other_cores
from kvstore.types import shard_name

if TYPE_CHECKING:
    from kvstore.node.repair.offline import Examination
    from kvstore.store import Engines

_DIRECTORY = click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False))
_YES = click.option("--yes", "is_sure", is_flag=True, help="Apply the change; without it, only show it.")


@click.group(cls=LazyGroup)
def quarantine() -> None:
    """Handle quarantined or lost replicas of a stopped node, offline. If a majority of the shard's replicas
    is up, `kvctl shard rebuild` is simpler."""


@quarantine.command("lift", short_help="Lift a quarantine that was not caused by damage.")
@_DIRECTORY
@_YES
def lift(settings: Settings, directory: str, is_sure: bool) -> None:
    """Lift a quarantine that was not caused by damage but, for example, by wrong file permissions. DIR is the
    data directory of a stopped node; no other node is contacted.

    The log and tablet of every quarantined replica are read in full. The quarantine is lifted if the replica
    has everything it ever acknowledged, was not quarantined for damage, and has not been replaced. Exits 7 if
    a replica must stay in quarantine.

    \b
    Examples:
      kvctl quarantine lift /var/lib/kvstore/n1
      kvctl quarantine lift /var/lib/kvstore/n1 --yes
    """
    from kvstore.node.repair import offline

    warn_of_other_cores(directory)
    with open_data_directory(directory) as (files, held):
        findings = offline.examine(files, _engines(files, directory), held)
        intact = [finding for finding in findings if finding.objection is None]
        if is_sure and intact:
            offline.lift(files, held, intact)
    rows = [_row(finding, is_lifted=is_sure) for finding in findings]
    settings.show_rows("replicas", rows, ("shard", "replica", "log", "tablet", "state", "why"))
    if len(intact) < len(findings):
        raise Failure(
            f"{len(findings) - len(intact)} of {len(findings)} replicas must stay in quarantine",
            exit_codes.CHECK_FAILED,
            "if a majority of the shard is up, rebuild the replica: kvctl shard rebuild SHARD NODE; "
            "if it is the last copy: kvctl quarantine export DIR SHARD",
        )
    if not findings:
        settings.hint("no replica is in quarantine")
    elif not is_sure:
        settings.hint("nothing is changed yet: add --yes")


@quarantine.command("lost")
@_DIRECTORY
@_YES
def lost(settings: Settings, directory: str, is_sure: bool) -> None:
    """Declare that the log or tablets missing from DIR are lost for good. A node refuses to start without
    them, because their disk may just be unmounted. After this command the node starts with the affected
    replicas in quarantine, and `kvctl shard rebuild` replaces them.

    \b
    Examples:
      kvctl quarantine lost /var/lib/kvstore/n1
      kvctl quarantine lost /var/lib/kvstore/n1 --yes
    """
    from kvstore.node.repair import offline

    warn_of_other_cores(directory)
    with open_data_directory(directory) as (files, held):
        found = offline.missing(files, _engines(files, directory), held)
        lacks_log = offline.lacks_log(files, held)
        if is_sure and (found or lacks_log):
            offline.give_up(files, held, found)
    state = "given up" if is_sure else "missing"
    rows = [{"shard": shard_name(shard), "state": state, "why": why} for (shard, _), why in found.items()]
    settings.show_rows("replicas", rows, ("shard", "state", "why"))
    if lacks_log:
        settings.hint(f"the whole log is {state}, and with it every replica of this node")
    if not found and not lacks_log:
        settings.hint("nothing is missing")
    elif not is_sure:
        settings.hint("nothing is changed yet: add --yes")


@quarantine.command("export", short_help="Write the readable keys of a damaged replica.")
@_DIRECTORY
@click.argument("shard")
@click.argument("prefix", default="")
def export(_settings: Settings, directory: str, shard: str, prefix: str) -> None:
    """Write the keys of SHARD that begin with PREFIX and can still be read to stdout, in the format of
    `kvctl export`. Use it if the shard has no intact copy. DIR is the data directory of a stopped node, and
    is not changed. If it has several tablets of the shard, give the name of one as SHARD.

    The ranges of keys that are lost are named on stderr, and the exit code is then 7. Locks and elections are
    left out. The records of the etcd and Redis ports and of queues are written, as they are stored, only if
    PREFIX begins with _etcd/, _redis/ or _kvstore/queues/.

    \b
    Examples:
      kvctl quarantine export /var/lib/kvstore/n1 3 > saved.jsonl
    """
    from kvstore.cli.cluster import tablet_export
    from kvstore.cli.keys.kv import key_of
    from kvstore.node.disk.tablets import directory_of
    from kvstore.node.repair import offline

    warn_of_other_cores(directory)
    with open_data_directory(directory) as (files, held):
        logged = offline.read_log(files, held).replicas.values()
        logs = {name: each for each in logged if not each.destroyed and (name := directory_of(each))}
        inside = Path(directory, "tablets")
        tablets = sorted({*inside.glob("*-*-*"), *(inside / name for name in logs)})
        found = [each for each in tablets if shard in (each.name, each.name.partition("-")[0])]
        if len(found) != 1:
            names = ", ".join(each.name for each in found or tablets) or "none"
            code = exit_codes.USAGE if found else exit_codes.NOT_FOUND
            raise Failure(f"expected one tablet of shard {shard!r}, but {directory} has {names}", code)
        tablet_export.export(found[0], key_of(prefix), logs.get(found[0].name), has_log=True)


def _row(finding: Examination, *, is_lifted: bool) -> dict[str, Any]:
    is_intact = finding.objection is None
    return {
        "shard": shard_name(finding.key[0]),
        "replica": finding.replica,
        "log": f"{finding.first}..{finding.last}",
        "tablet": finding.applied,
        "state": ("lifted" if is_lifted else "whole") if is_intact else "stays",
        "why": finding.objection or finding.reason,
    }


def _engines(files: Any, directory: str) -> Engines:
    return engines_of(files, Path(directory, "tablets").glob("*"))
