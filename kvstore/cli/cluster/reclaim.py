"""`kvctl cluster reclaim`, which frees the disk space of deleted and overwritten keys."""

from contextlib import closing

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.responses import as_object
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.client import api_calls
from kvstore.client.transport import codec

RECLAIM_S = 300.0
"""Default of --timeout. Every node may have to rewrite all of its files."""
ROUTE = "/v1/cluster/reclaim"
_SPARED = (
    "kvctl: history is kept, because {} may not have read it. Run this again later, or with --force. If a "
    "reader is gone for good: kvctl cluster change-readers --retire NAME"
)
_CUT_OFF = (
    "kvctl: history that {} may not have read is deleted, because {}. A mirror that has missed a change "
    "needs --recopy, and an archive begins again with a full backup"
)


@click.command(cls=Command)
@click.option("--keep-history", is_flag=True, help="Delete only the history that has ended.")
@click.option("--force", is_flag=True, help="Also delete history that a mirror or an archive has not read.")
def reclaim(settings: Settings, keep_history: bool, force: bool) -> None:
    """Free the disk space of deleted and overwritten keys now, and show how much each node has freed.

    This deletes the history: reads at earlier revisions, and watches that resume from them, get `compacted`.
    Present keys and running backups are not affected. The history is kept while a mirror or an archive is
    behind, unless a disk is full. The command fails if a node or a shard could not do its part, or if a disk
    is still full.

    \b
    Examples:
      kvctl del --prefix logs/ --yes && kvctl cluster reclaim
      kvctl cluster reclaim --keep-history
    """
    target = codec.query(ROUTE, keep_history=1 if keep_history else None, force=1 if force else None)
    with closing(settings.driver(RECLAIM_S, is_long=True)) as driver:
        found = as_object(driver.call(api_calls.fetch("POST", target), None), ROUTE)
    nodes = found["nodes"]
    if settings.form() == "table":
        sizes = ("freed_bytes", "used_bytes", "free_bytes")
        rows = ([each["node"], *(_megabytes(each[name]) for name in sizes)] for each in nodes)
        output.table(["NODE", "FREED", "USED", "FREE"], rows)
        settings.hint(f"freed {_megabytes(found['freed_bytes'])}")
    else:
        settings.show(found)
    if spared := found["spared"]:
        click.echo(_SPARED.format(", ".join(spared)), err=True)
    if cut_off := found["cut_off"]:
        click.echo(
            _CUT_OFF.format(", ".join(cut_off), "--force was given" if force else "a disk was full"), err=True
        )
    problems = [f"{each['node']}: {each['problem']}" for each in nodes if each["problem"]]
    problems += [f"shard {each['shard']} keeps its history: {each['reason']}" for each in found["kept"][:3]]
    if problems:
        raise Failure("; ".join(problems), exit_codes.CHECK_FAILED, "see `kvctl doctor`, then run this again")
    if full := [each["node"] for each in nodes if each["full"]]:
        step = "delete more keys and run this again, or enlarge the disk"
        raise Failure(f"the disk of {', '.join(full)} is still nearly full", exit_codes.CHECK_FAILED, step)


def _megabytes(byte_count: int | None) -> str | None:
    return None if byte_count is None else f"{byte_count / 1e6:,.1f} MB"
