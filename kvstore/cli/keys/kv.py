"""`kvctl put`, `get`, `del`, `ls`, `incr` and `touch`."""

import sys
from collections.abc import Iterator
from itertools import chain
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.arguments import value_argument, value_of
from kvstore.cli.command import Command, warn_unused
from kvstore.cli.failures import READ_BACK, Failure, Quiet
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.client.item import Item

_consistency_option = click.option(
    "--consistency",
    type=click.Choice(["linearizable", "lease", "stale"]),
    default="linearizable",
    show_default=True,
    help="With lease the leader answers alone; with stale any replica does, and may lag.",
)


def key_of(argument: str) -> bytes:
    """Returns the original bytes of a command-line argument, even if they are not UTF-8."""
    return argument.encode("utf-8", "surrogateescape")


@click.command(cls=Command, is_write=True, if_unknown=READ_BACK)
@click.argument("key")
@value_argument()
@click.option(
    "--if-revision", type=click.IntRange(0), metavar="N", help="Only if N is the key's revision (0: absent)."
)
@click.option("--if-absent", is_flag=True, help="Only if the key does not exist.")
@click.option("--ttl", type=DURATION, help="Delete the key after this time.")
@click.option("--lease", metavar="ID", help="Attach the key to this lease.")
@click.option("--content-type", metavar="TYPE", help="Media type to store with the value.")
@click.option("--prev", is_flag=True, help="Print the previous value.")
def put(
    settings: Settings,
    key: str,
    value: str,
    is_text: bool,
    is_file: bool,
    ttl: float | None,
    lease: str | None,
    if_revision: int | None,
    if_absent: bool,
    content_type: str | None,
    prev: bool,
) -> None:
    """Write VALUE under KEY. VALUE is the text itself, "-" for stdin, or @FILE for a file's bytes
    ("@@x" is the text "@x"). After --, a VALUE of these forms needs --text or --file.

    Prints nothing, except the previous value with --prev; -o json prints the new revision and version. If a
    condition does not hold, nothing is changed and the exit code is 4.

    \b
    Examples:
      kvctl put user/1 ann
      kvctl put config @app.yaml --content-type application/yaml
      kvctl put --text -- comment/7 "$TEXT"
      kvctl put lock me --if-absent || echo taken
      kvctl put user/1 bob --if-revision 7
      kvctl put session/42 ann --ttl 30m
      kvctl put worker/7 here --lease "$(kvctl lease grant 30s)"
    """
    if if_revision is not None and if_absent:
        raise click.UsageError("give either --if-revision or --if-absent")
    content = value_of(value, is_text=is_text, is_file=is_file)
    with settings.client() as client:
        result = client.put(
            key_of(key),
            content,
            ttl=ttl,
            lease=lease,
            if_revision=if_revision,
            if_absent=if_absent,
            prev=prev,
            content_type=content_type,
        )
    fields = {"revision": result.revision, "version": result.version, "created": result.created}
    _report(settings, fields, result.prev, has_prev=prev)
    verb = "created" if result.created else "written"
    settings.hint(f"{verb}, revision {result.revision}")


@click.command(cls=Command)
@click.argument("key")
@click.option("--revision", type=click.IntRange(0), metavar="N", help="Read at shard revision N.")
@_consistency_option
@click.option("--max-staleness", type=DURATION, help="Bound for --consistency stale.")
def get(
    settings: Settings, key: str, revision: int | None, consistency: str, max_staleness: float | None
) -> None:
    """Print the value of KEY, byte for byte. On a terminal a newline follows, and control characters are
    escaped unless you add -o raw. Exits 3 if the key does not exist.

    \b
    Examples:
      kvctl get user/1
      kvctl get image > image.png
      kvctl get user/1 -o json            with revision, version, type and TTL
      kvctl get user/1 --revision 7       an earlier value
    """
    with settings.client() as client:
        item = client.get(
            key_of(key), revision=revision, consistency=consistency, max_staleness=max_staleness
        )
    if item is None:
        raise Failure(f"key not found: {key}", exit_codes.NOT_FOUND)
    form = settings.form("raw")
    if settings.output is None and output.is_terminal() and output.is_binary(item.value):
        shown = f"{key} holds {len(item.value)} bytes that are not text"
        raise Failure(shown, next_step="send them to a file with >, or add -o json or -o raw")
    if form == "raw":
        output.bare(item.value, settings.output)
    else:
        output.show(form, item_fields(item))


@click.command("del", cls=Command, is_write=True, if_unknown=READ_BACK)
@click.argument("key", required=False)
@click.option("--if-revision", type=click.IntRange(1), metavar="N", help="Only if N is the key's revision.")
@click.option("--prev", is_flag=True, help="Print the previous value.")
@click.option("--prefix", metavar="PREFIX", help="All keys that begin with PREFIX.")
@click.option("--all", "is_all", is_flag=True, help="Every key.")
@click.option("-y", "--yes", is_flag=True, help="With --prefix or --all: do not ask.")
def delete(
    settings: Settings,
    key: str | None,
    if_revision: int | None,
    prev: bool,
    prefix: str | None,
    is_all: bool,
    yes: bool,
) -> None:
    """Delete KEY. A missing key is not an error: -o json shows how many keys were deleted.

    \b
    Examples:
      kvctl del user/1
      kvctl del user/1 --if-revision 7
      kvctl del --prefix session/ --yes
    """
    if prefix == "" and not is_all:
        raise click.UsageError("--prefix is empty: to delete every key, give --all")
    if [key is not None, bool(prefix), is_all].count(True) != 1:
        raise click.UsageError("give either a KEY or --prefix, or --all")
    if key is None:
        if prev or if_revision is not None:
            raise click.UsageError("--prev and --if-revision are for a single KEY")
        _delete_range(settings, key_of(prefix or ""), yes)
        return
    with settings.client() as client:
        result = client.delete(key_of(key), if_revision=if_revision, prev=prev)
    _report(settings, {"deleted": result.deleted, "revision": result.revision}, result.prev, has_prev=prev)
    settings.hint("deleted" if result.deleted else "there was no such key")
    if not result.deleted and key.endswith("*"):
        settings.hint("* is not a wildcard: use --prefix to delete all keys that begin alike")


def _delete_range(settings: Settings, prefix: bytes, yes: bool) -> None:
    with settings.client() as client:
        if not yes:
            count = client.count(prefix=prefix, timeout=settings.timeout_if_given())
            shown = output.printable(prefix)
            what = f"{count} key(s) that begin with {shown!r}" if prefix else f"ALL {count} key(s)"
            if not sys.stdin.isatty():
                raise Failure(f"this would delete {what}", exit_codes.USAGE, "repeat with --yes")
            if not click.confirm(f"Delete {what}?", err=True):
                raise Quiet(exit_codes.FAILURE)
        deleted = client.delete_range(prefix) if prefix else client.delete_all()
    _report(settings, {"deleted": deleted}, None, has_prev=False)
    settings.hint(f"deleted {deleted} key(s)")
    if not deleted and prefix.endswith(b"*"):
        settings.hint("* is not a wildcard: give the prefix without it")


def _report(settings: Settings, fields: dict[str, Any], prev: Item | None, *, has_prev: bool) -> None:
    """Prints a write's result: `fields` with -o, otherwise only the previous value, if there is one."""
    if settings.output in (None, "raw"):
        if prev is not None:
            output.bare(prev.value, settings.output)
    elif has_prev:
        settings.show(fields | {"prev": None if prev is None else item_fields(prev)})
    else:
        settings.show(fields)


@click.command(cls=Command)
@click.argument("prefix", default="")
@click.option("--start", metavar="KEY", help="First key.")
@click.option("--end", metavar="KEY", help="Stop before this key.")
@click.option(
    "--after", metavar="KEY", help="Go on behind this key, the last of a page, in either direction."
)
@click.option("-n", "--limit", type=click.IntRange(1), metavar="N", help="At most N keys.")
@click.option("-k", "--keys-only", is_flag=True, help="Omit the values.")
@click.option("-r", "--reverse", is_flag=True, help="From the last key to the first.")
@click.option("-c", "--count", "is_count", is_flag=True, help="Print only the number of keys.")
@_consistency_option
def ls(
    settings: Settings,
    prefix: str,
    start: str | None,
    end: str | None,
    after: str | None,
    limit: int | None,
    keys_only: bool,
    reverse: bool,
    is_count: bool,
    consistency: str,
) -> None:
    """List the keys that begin with PREFIX (all by default), in byte order. Unless it is stale, the list
    shows one state, with each transaction wholly or not at all.

    \b
    Output: table shortens values; json and jsonl have them in full, with ttl_ms; raw prints only the keys.

    \b
    Examples:
      kvctl ls user/
      kvctl ls --start a --end b --limit 10
      kvctl ls user/ --after user/17 --limit 10
      kvctl ls session/ --count
      kvctl ls -o jsonl > all.jsonl
    """
    from kvstore.spans import bounds_after  # late, so that one-shot commands start faster

    low, high = bounds_after(key_of(after or ""), key_of(start or ""), key_of(end or ""), reverse)
    bounds: dict[str, Any] = {
        "prefix": key_of(prefix) if prefix else None,
        "start": low,
        "end": high,
        "consistency": consistency,
    }
    with settings.client() as client:
        if is_count:
            warn_unused("with --count", "limit")
            count = client.count(**bounds, timeout=settings.timeout_if_given())
            if settings.form("raw") in ("table", "raw"):
                click.echo(count)
            else:
                settings.show({"count": count})
            return
        form = settings.form()
        is_bare = keys_only or form == "raw"
        with_ttl = not is_bare and form != "table"
        items = client.scan(**bounds, limit=limit, keys_only=is_bare, with_ttl=with_ttl, reverse=reverse)
        # Fetch the first page before printing anything, so that a failure leaves no partial output.
        first = next(items, None)
        _list(form, chain([] if first is None else [first], items), keys_only)
    if first is None and prefix.endswith("*"):
        settings.hint("PREFIX is no pattern, so leave out the *")


def _list(form: str, found: Iterator[Item], keys_only: bool) -> None:
    if form == "raw":
        for item in found:
            click.echo(item.key)
    elif form == "jsonl":
        for item in found:
            output.line(item_fields(item, keys_only))
    elif form == "json":
        listed = [item_fields(item, keys_only) for item in found]
        output.document({"items": listed, "count": len(listed)})
    else:
        headers = ["key", "revision", "version"] + ([] if keys_only else ["value"])
        output.table(headers, (_row(item, keys_only) for item in found))


def _row(item: Item, keys_only: bool) -> list[str]:
    row = [output.printable(item.key, 200), str(item.revision), str(item.version)]
    return row if keys_only else [*row, output.printable(item.value)]


def item_fields(item: Item, keys_only: bool = False) -> dict[str, Any]:
    fields: dict[str, Any] = dict(output.named_bytes("key", item.key))
    if not keys_only:
        fields |= output.named_bytes("value", item.value)
    fields |= {
        "revision": item.revision,
        "create_revision": item.create_revision,
        "version": item.version,
        "lease": item.lease,
    }
    if item.content_type is not None:
        fields["content_type"] = item.content_type
    if item.ttl_s is not None:
        fields["ttl_ms"] = round(item.ttl_s * 1000)
    if item.staleness_s is not None:
        fields["staleness_ms"] = round(item.staleness_s * 1000)
    return fields


@click.command(cls=Command, is_write=True, if_unknown=READ_BACK)
@click.argument("key")
@click.argument("amount", type=int, required=False, metavar="[BY]")
@click.option("--by", type=int, metavar="N", help="What to add; may be negative.  [default: 1]")
@click.option("--min", "low", type=int, metavar="N", help="Refuse to go below N.")
@click.option("--max", "high", type=int, metavar="N", help="Refuse to go above N.")
@click.option("--ttl", type=DURATION, help="If this creates the key, delete it after this time.")
def incr(
    settings: Settings,
    key: str,
    amount: int | None,
    by: int | None,
    low: int | None,
    high: int | None,
    ttl: float | None,
) -> None:
    """Add BY (default 1) to the decimal number under KEY and print the sum. An absent key counts as 0. The
    increment is applied exactly once, even if the request has to be retried.

    \b
    Examples:
      kvctl incr visits
      kvctl incr stock/42 -1 --min 0
      kvctl incr logins/ann --ttl 15m
    """
    if amount is not None and by is not None:
        raise click.UsageError("give either BY or --by")
    added = next((each for each in (amount, by) if each is not None), 1)
    with settings.client() as client:
        result = client.incr(key_of(key), added, min=low, max=high, ttl=ttl)
    settings.show_value(result.value, {"value": result.value, "revision": result.revision})


@click.command(cls=Command, is_write=True, if_unknown=READ_BACK)
@click.argument("key")
@click.option("--ttl", type=DURATION, help="Delete the key after this time, counted from now.")
@click.option("--no-ttl", is_flag=True, help="Remove the time to live.")
def touch(settings: Settings, key: str, ttl: float | None, no_ttl: bool) -> None:
    """Change or remove the time to live of KEY. Its value and lease stay, and it gets a new revision. Exits 3
    if the key does not exist.

    \b
    Examples:
      kvctl put session/42 ann --ttl 5m && kvctl touch session/42 --ttl 30m
      kvctl touch session/42 --no-ttl || echo "it has expired"
    """
    if (ttl is not None) == no_ttl:
        raise click.UsageError("give either --ttl or --no-ttl")
    with settings.client() as client:
        result = client.touch(key_of(key), ttl)
    if not result:
        raise Failure(f"key not found: {key}", exit_codes.NOT_FOUND)
    _report(settings, {"revision": result.revision}, None, has_prev=False)
    settings.hint(f"touched, revision {result.revision}")
