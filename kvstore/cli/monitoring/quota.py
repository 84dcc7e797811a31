"""`kvctl quota`: which prefixes take the space, and limits for them."""

import os
import re
from base64 import b64decode
from contextlib import closing
from typing import Any
from urllib.parse import quote

import click

from kvstore import units
from kvstore.cli import exit_codes, output
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.client import api_calls
from kvstore.client.transport import codec

_SCOPES = ("prefix", "etcd", "redis", "queue", "queue_prefix")
_LIMITS = ("max_bytes", "max_keys")
_NO_LIMIT = "none"
USAGE_S = 120.0
"""Default of --timeout for `usage`, which reads every key."""


@click.group(cls=LazyGroup)
def quota() -> None:
    """See which prefixes take the space, and limit their bytes and keys."""


def _limit(context: click.Context, parameter: click.Parameter, text: str | None) -> int | str | None:
    if text is None or text == _NO_LIMIT:
        return text
    if parameter.name == "max_keys":
        limit, expected = int(text) if re.fullmatch("[0-9]{1,19}", text) else None, "a number like 1000"
    else:
        limit, expected = units.bytes_of(text), "a size like 4096, 64MiB or 2GiB"
    if limit is None:
        raise click.BadParameter(f"expected {expected}, or {_NO_LIMIT}, got {text!r}")
    return limit


@quota.command("set")
@click.argument("name")
@click.option("--prefix", metavar="P", help="Cover the keys with this prefix.")
@click.option("--etcd", metavar="P", help="Cover etcd's keys with this prefix; '' is all of them.")
@click.option("--redis", type=click.IntRange(0, 15), metavar="N", help="Cover this Redis database.")
@click.option("--queue", metavar="NAME", help="Cover the items and schedules of this work queue.")
@click.option("--queue-prefix", metavar="P", help="Cover all queues whose names begin with P; '' is all.")
@click.option(
    "--bytes", "max_bytes", callback=_limit, metavar="SIZE", help="The most bytes, like 64MiB, or none."
)
@click.option("--keys", "max_keys", callback=_limit, metavar="N", help="The most keys, or none.")
def set_(settings: Settings, name: str, **fields: Any) -> None:
    """Create or change a quota. Writes that would exceed it are refused; deletes always work.

    An existing quota keeps what you do not name. The value `none` removes one of its limits.

    \b
    Examples:
      kvctl quota set logs --prefix logs/ --bytes 2GiB
      kvctl quota set sessions --redis 1 --keys 100000
      kvctl quota set logs --bytes none --keys 5000
    """
    given = {field: value for field, value in fields.items() if value is not None}
    with settings.client() as client:
        old = {row["name"]: row for row in client.fetch("GET", "/v1/quotas")["quotas"]}.get(name, {})
        kept = _LIMITS if given.keys() & _SCOPES else (*_SCOPES, *_LIMITS)
        merged = {field: old.get(field) for field in kept} | given
        body = {field: value for field, value in merged.items() if value is not None}
        body = {field: value for field, value in body.items() if field in _SCOPES or value != _NO_LIMIT}
        if len(body.keys() & _SCOPES) != 1:
            raise click.UsageError("give one of --prefix, --etcd, --redis, --queue and --queue-prefix")
        if not body.keys() & _LIMITS:
            raise click.UsageError("a quota needs --bytes, --keys or both; `kvctl quota rm` removes a quota")
        row = client.fetch("PUT", _route(name), body)
    if settings.form() == "table":
        _table([row])
    else:
        settings.show(row)


@quota.command()
def ls(settings: Settings) -> None:
    """List the quotas with their use. A use of `-` means that it is still being counted.

    \b
    Examples:
      kvctl quota ls
    """
    rows = settings.fetch("GET", "/v1/quotas")["quotas"]
    if settings.form() == "table":
        _table(rows)
    else:
        settings.show_rows("quotas", rows, ())


@quota.command()
@click.argument("name")
def rm(settings: Settings, name: str) -> None:
    """Remove a quota. Its keys stay.

    \b
    Examples:
      kvctl quota rm logs
    """
    removed = settings.fetch("DELETE", _route(name))
    if settings.form() == "table":
        settings.hint(f"removed the quota {output.cell(name)}")
    else:
        settings.show(removed)


@quota.command()
@click.argument("prefix", default="")
@click.option("--etcd", "is_etcd", is_flag=True, help="PREFIX is one of etcd's keys.")
@click.option("--queues", "of_queues", is_flag=True, help="PREFIX is one of queues' names: count their jobs.")
@click.option("--redis", type=click.IntRange(0, 15), metavar="N", help="Look into this Redis database.")
@click.option("--delimiter", help="What ends a group's prefix.  [default: /, or : with --redis]")
def usage(
    settings: Settings, prefix: str, is_etcd: bool, of_queues: bool, redis: int | None, delimiter: str | None
) -> None:
    """Show the largest prefixes one level below PREFIX, with or without quotas. This reads all their keys.

    Jobs are not among the keys below a PREFIX: --queues counts them.
    On a terminal and in JSON, it also shows what takes each node's disk: live data, history and log.

    \b
    Examples:
      kvctl quota usage
      kvctl quota usage logs/
      kvctl quota usage --queues shop/
      kvctl quota usage --etcd /registry/
      kvctl quota usage --redis 0
    """
    if is_etcd + of_queues + (redis is not None) > 1:
        raise click.UsageError("give only one of --etcd, --queues and --redis")
    scope = {"etcd" if is_etcd else "queues" if of_queues else "prefix": os.fsencode(prefix)}
    ending = None if delimiter is None else os.fsencode(delimiter)
    target = codec.query("/v1/usage", delimiter=ending, redis=redis, **scope)
    with closing(settings.driver(USAGE_S, is_long=True)) as driver:
        found = driver.call(api_calls.fetch("GET", target)._replace(is_long=True), None)
    if settings.form() == "table":
        rows = ([_group(each, redis), _bytes(each["bytes"]), each["keys"]] for each in found["groups"])
        output.table(["PREFIX", "BYTES", "KEYS"], rows)
        settings.hint(f"in all {_bytes(found['bytes'])} in {found['keys']} keys")
        if prefix and "prefix" in scope and redis is None:
            settings.tell("this leaves out the jobs of queues with this prefix; --queues counts them")
        for node, disk in found.get("disks", {}).items():
            live, history, log = (_bytes(disk[f"{kind}_bytes"]) for kind in ("live", "history", "log"))
            settings.hint(f"disk of {node}: live data {live}, history {history}, log {log}")
    else:
        settings.show(found)
    if sum(each["bytes"] for each in found["groups"]) < found["bytes"]:
        settings.tell(f"these are only the {len(found['groups'])} largest prefixes; give a longer PREFIX")
    if not found["complete"]:
        step = "give a longer --timeout or a longer prefix, or see `kvctl doctor`"
        raise Failure("time ran out, so these numbers are too low", exit_codes.CHECK_FAILED, step)


def _route(name: str) -> str:
    return f"/v1/quotas/{quote(os.fsencode(name), safe='')}"


def _table(rows: list[dict[str, Any]]) -> None:
    def cells(row: dict[str, Any]) -> list[Any]:
        scope = next(f"{kind} {row[kind]}" for kind in _SCOPES if kind in row)
        sizes = _bytes(row["used_bytes"]), _bytes(row["max_bytes"])
        return [row["name"], scope, *sizes, row["used_keys"], row["max_keys"]]

    output.table(["NAME", "COVERS", "BYTES", "MAX BYTES", "KEYS", "MAX KEYS"], map(cells, rows))


def _group(row: dict[str, Any], redis: int | None) -> str:
    if "database" in row and redis is None:
        return f"(redis {row['database']})"
    text = output.printable(b64decode(row["prefix_b64"]) if "prefix_b64" in row else row["prefix"].encode())
    return (text or "(no prefix)") if row["space"] in ("keys", "redis") else f"({row['space']}) {text}"


def _bytes(count: int | None) -> str | None:
    if count is None:
        return None
    unit = next((name for name, size in reversed(units.UNIT_BYTES.items()) if size <= count), "B")
    return f"{count / units.UNIT_BYTES[unit]:.4g} {unit}"
