"""`kvctl watch`: prints changes as they happen, or runs a command for each."""

import json
import os
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command, require_unix, warn_unused
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.keys.kv import item_fields, key_of
from kvstore.cli.processes.child import run
from kvstore.client.changes import Change, Delete, Expire, Progress, Put, Resynced


@click.command(cls=Command)
@click.argument("key", required=False)
@click.option("--prefix", metavar="PREFIX", help='All keys that begin with PREFIX ("" is every key).')
@click.option("--from", "from_", metavar="POS", help="Resume after this position.")
@click.option("--snapshot", is_flag=True, help="Begin with the existing keys.")
@click.option("--prev", is_flag=True, help="Include each key's previous value.")
@click.option("-n", "--limit", type=click.IntRange(1), metavar="N", help="Exit after N changes.")
@click.option("--idle", type=DURATION, help="Exit after this time without a change.")
@click.option("--exec", "command", metavar="CMD", help="Run the shell command CMD for each change.")
def watch(
    settings: Settings,
    key: str | None,
    prefix: str | None,
    from_: str | None,
    snapshot: bool,
    prev: bool,
    limit: int | None,
    idle: float | None,
    command: str | None,
) -> None:
    """Print the changes of KEY, or of all keys with a prefix, until interrupted. The watch survives node
    failures without losing or repeating a change. If the history it needs was compacted, it prints one line
    of type "resynced" and then, like --snapshot, all existing keys.

    \b
    Output: table is for people; jsonl has type (put, delete, expire, resynced), key, value, revision,
    pos and, with --prev, prev; raw has the values of puts, one per line. Pass "pos" to --from to resume.

    With --exec nothing is printed. CMD runs once for each change, in order, with KVCTL_EVENT, KVCTL_KEY,
    KVCTL_REVISION and KVCTL_POS set and the value on stdin; for "resynced", stdin has the items as JSON
    lines. If CMD fails, kvctl prints the position to resume from and exits with CMD's exit code.

    \b
    Examples:
      kvctl watch config --idle 1s
      kvctl watch --prefix user/ -o jsonl --idle 1s
      kvctl watch --prefix cfg/ --snapshot --limit 1 -o jsonl --idle 1s
      kvctl watch --prefix cfg/ --idle 1s --exec 'kvctl export cfg/ > new && mv new cfg.jsonl'
    """
    if command is not None:
        require_unix("kvctl watch --exec")
    if (key is None) == (prefix is None):
        raise click.UsageError('give either a KEY or --prefix (--prefix "" is every key)')
    if from_ is not None and snapshot:
        raise click.UsageError("give either --from or --snapshot")
    if settings.output == "json":
        raise click.UsageError("a watch is an endless stream: use -o jsonl")
    if command is not None or settings.form() != "jsonl":
        warn_unused("except in the lines of -o jsonl", "prev")
    with settings.client(is_long=True) as client, client.watch(
        key=None if key is None else key_of(key),
        prefix=None if prefix is None else key_of(prefix),
        from_=from_,
        snapshot=snapshot,
        prev=prev,
        timeout=idle,
    ) as changes:  # fmt: skip
        settings.hint("watching; press Ctrl-C to stop")
        for count, change in enumerate(changes, 1):
            if command is None:
                _show(settings.form(), change, prev)
            else:
                _run(command, change)
            if count == limit:
                return


def _show(form: str, change: Change, prev: bool) -> None:
    if form == "jsonl":
        output.line(_fields(change, prev))
        if isinstance(change, Resynced):
            for item in change.items:
                output.line({"type": "item", **item_fields(item)})
    elif form == "raw":
        if isinstance(change, Put):
            click.echo(change.value)
        elif isinstance(change, Resynced):
            for item in change.items:
                click.echo(item.value)
    else:
        _show_row(change)


def _show_row(change: Change) -> None:
    def row(kind: str, revision: int, key: bytes, *value: bytes) -> None:
        cells = [f"{kind:<8} {revision:>8}", output.printable(key, 200), *map(output.printable, value)]
        click.echo("  ".join(cells))

    match change:
        case Put(key, value, revision):
            row("put", revision, key, value)
        case Delete(key, revision) | Expire(key, revision):
            row(_name(change), revision, key)
        case Resynced(items):
            click.echo(f"resynced {len(items):>8}  keys")
            for item in items:
                row("item", item.revision, item.key, item.value)


def _name(change: Change) -> str:
    return type(change).__name__.lower()


def _fields(change: Change, prev: bool) -> dict[str, Any]:
    fields: dict[str, Any] = {"type": _name(change)}
    if isinstance(change, Resynced):
        return fields | {"count": len(change.items), "pos": change.pos}
    if isinstance(change, Progress):
        return fields | {"pos": change.pos}
    fields |= output.named_bytes("key", change.key)
    if isinstance(change, Put):
        fields |= output.named_bytes("value", change.value)
    fields |= {"revision": change.revision, "pos": change.pos}
    if prev:
        fields["prev"] = None if change.prev is None else output.named_bytes("value", change.prev.value)
    return fields


def _run(command: str, change: Change) -> None:
    variables = {"KVCTL_EVENT": _name(change), "KVCTL_POS": change.pos}
    content = b""
    if isinstance(change, Resynced):
        content = b"".join(json.dumps(item_fields(item)).encode() + b"\n" for item in change.items)
    elif not isinstance(change, Progress):
        variables["KVCTL_KEY"] = os.fsdecode(change.key)
        variables["KVCTL_REVISION"] = str(change.revision)
        if isinstance(change, Put):
            content = change.value
    try:
        result = run(command, variables, content=content)
    except ValueError as error:
        # Environment variables cannot contain NUL bytes.
        raise Failure(
            "the key contains a NUL byte, which KVCTL_KEY cannot hold", exit_codes.FAILURE
        ) from error
    if result.code or result.signals:
        how = "CMD failed" if result.code else "interrupted"
        output.say(f"kvctl: {how}; resume after this change with --from {change.pos}")
        raise Quiet(result.code or 128 + result.signals[0])
