"""`kvctl aside`: lists, exports and drops the replicas that were put aside on a node's disk.

The node never reads them, so it may keep running.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.keys.kv import key_of
from kvstore.cli.stopped_node import engines_of, warn_of_other_cores
from kvstore.errors import DiskFull, Fatal
from kvstore.files import OsFiles, explained
from kvstore.types import ShardId, shard_name

if TYPE_CHECKING:
    from kvstore.store.format.records import Meta

_DIRECTORY = click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False))


@click.group(cls=LazyGroup)
def aside() -> None:
    """Handle the replicas that a recovery or a repair has put aside. Run these commands on the node's
    machine, as the node's user; the node may be running. `kvctl doctor` names the nodes that have any."""


@aside.command("ls", short_help="List the replicas that are put aside.")
@_DIRECTORY
def ls(settings: Settings, directory: str) -> None:
    """List the replicas that are put aside in the data directory DIR.

    \b
    Examples:
      kvctl aside ls /var/lib/kvstore/n1
    """
    warn_of_other_cores(directory)
    with _explaining_errors():
        rows = [_row(path) for path in _copies(directory).values()]
    settings.show_rows("replicas", rows, ("name", "shard", "keys", "revision", "bytes", "problem"))
    if not rows:
        settings.hint("nothing is put aside")


@aside.command("export", short_help="Write the keys of one as JSON lines.")
@_DIRECTORY
@click.argument("name")
@click.argument("prefix", default="")
def export(_settings: Settings, directory: str, name: str, prefix: str) -> None:
    """Write the keys of the replica NAME that begin with PREFIX to stdout, in the format of `kvctl export`.
    Locks and elections are left out. The records of the etcd and Redis ports and of queues are written, as
    they are stored, only if PREFIX begins with _etcd/, _redis/ or _kvstore/queues/.

    The values may be older or newer than the cluster's, and `kvctl import` overwrites: filter the lines.
    If the replica is damaged, the lost ranges of keys are named on stderr, and the exit code is 7.

    \b
    Examples:
      kvctl aside export /var/lib/kvstore/n1 0-1 order/ > orders.jsonl
    """
    from kvstore.cli.cluster import tablet_export

    path = _named(directory, name)
    with _explaining_errors():
        if not any(path.glob("*.sst")):
            _meta(path)
        tablet_export.export(path, key_of(prefix), has_log=False)


@aside.command("drop", short_help="Delete them for good.")
@_DIRECTORY
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.option("--yes", "is_sure", is_flag=True, help="Delete; without it, only show what would be deleted.")
def drop(settings: Settings, directory: str, names: tuple[str, ...], is_sure: bool) -> None:
    """Delete replicas that are put aside. They may hold the only copy of some writes.

    \b
    Examples:
      kvctl aside drop /var/lib/kvstore/n1 0-1 65535-1 --yes
    """
    paths = [_named(directory, name) for name in dict.fromkeys(names)]
    with _explaining_errors():
        rows = [_row(path) | {"state": "dropped" if is_sure else "kept"} for path in paths]
        for path in paths if is_sure else ():
            shutil.rmtree(path)
    settings.show_rows("replicas", rows, ("name", "shard", "keys", "bytes", "state"))
    if not is_sure:
        settings.hint("nothing is changed yet: add --yes")


@contextmanager
def _explaining_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.filename is None:
            raise  # An error without a file name comes from stdout, and is handled as in every other command.
        raise Failure(explained(error)) from error
    except (Fatal, DiskFull) as error:
        raise Failure(str(error)) from error


def _copies(directory: str) -> dict[str, Path]:
    from kvstore.node.boot.identity import FILE
    from kvstore.node.repair.aside import ASIDE

    with _explaining_errors():
        if not Path(directory, FILE).exists():
            raise Failure(f"{directory} is not a node's data directory: it has no file {FILE!r}")
        inside = Path(directory, ASIDE)
        return {path.name: path for path in sorted(inside.iterdir())} if inside.exists() else {}


def _named(directory: str, name: str) -> Path:
    path = _copies(directory).get(name)
    if path is None:
        step = f"kvctl aside ls {directory}"
        raise Failure(f"no replica {name!r} is put aside in {directory}", exit_codes.NOT_FOUND, step)
    return path


def _row(path: Path) -> dict[str, Any]:
    shard = path.name.partition("-")[0]
    row = {
        "name": path.name,
        "shard": shard_name(ShardId(int(shard))) if shard.isdecimal() else None,
        "bytes": sum(each.stat().st_size for each in path.glob("*")),
    }
    try:
        meta = _meta(path)
    except Fatal as error:
        return row | {"keys": None, "revision": None, "problem": str(error)}
    return row | {"keys": meta.key_count, "revision": meta.revision, "problem": None}


def _meta(path: Path) -> Meta:
    from kvstore.node.repair.aside import ENTRIES
    from kvstore.store.format import keys, records

    if (path / ENTRIES).exists():
        raise Fatal(f"{path} holds only log entries, without the tablet that they continue")
    (packed,) = engines_of(OsFiles(), [path]).read(str(path), [keys.META])
    if packed is None:
        raise Fatal(f"{path} holds no complete tablet")
    return records.Meta.unpack(packed)
