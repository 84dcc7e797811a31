"""`kvctl wal dump`: prints a node's write-ahead log, offline."""

from pathlib import Path
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.stopped_node import warn_of_other_cores
from kvstore.errors import Fatal


@click.group(cls=LazyGroup)
def wal() -> None:
    """Inspect a node's write-ahead log, offline."""


@wal.command("dump", short_help="Print the log's records.")
@click.argument("directory", type=click.Path(exists=True, file_okay=False))
@click.option("--shard", type=click.IntRange(0), metavar="N", help="Only records of shard N.")
def dump(settings: Settings, directory: str, shard: int | None) -> None:
    """Print the log in DIRECTORY, which is a node's data directory or its log directory: segments, batches,
    and records with shard, type, indexes and checksum state. Changes nothing; stop the node first or dump a
    copy. Exits 7 if the log is damaged. A torn last batch is not damage: a restart truncates it.

    \b
    Examples:
      kvctl wal dump /var/lib/kvstore/n1
      kvctl wal dump /var/lib/kvstore/n1 --shard 3 -o jsonl
    """
    from kvstore.wal.dump import dump as read

    warn_of_other_cores(directory)
    inside = Path(directory) / "wal"
    segment_count = damaged_count = 0
    try:
        for row in read(str(inside if inside.is_dir() else directory)):
            segment_count += row["is"] == "segment"
            is_damaged = row.get("state", "ok") not in ("ok", "torn")
            damaged_count += is_damaged
            if shard is None or row.get("shard") == shard or is_damaged:
                _print(settings.form(), row)
    except (Fatal, OSError) as error:
        raise Failure(str(error)) from error
    if not segment_count:
        raise Failure(f"{directory} holds no log", next_step="name a node's data directory")
    if damaged_count:
        raise Failure(f"the log is damaged in {damaged_count} place(s)", exit_codes.CHECK_FAILED)


_INDENT = {"segment": "", "batch": "  ", "damage": "  ", "record": "    "}
"""In table output, indentation shows which segment and batch a record belongs to."""


def _print(form: str, row: dict[str, Any]) -> None:
    if form != "table":
        output.line(row)
        return
    kind = row["is"]
    hidden = {"is", "type"} | ({"segment", "sequence"} if kind == "record" else set())
    members = "  ".join(f"{name}={output.cell(value)}" for name, value in row.items() if name not in hidden)
    click.echo(f"{_INDENT.get(kind, '')}{row.get('type', kind)}  {members}")
