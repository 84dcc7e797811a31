"""cache create, apply, ls, get, rm."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.apps.document_commands import Document, Documents
from kvstore.cli.command import Command, LazyGroup, pass_settings
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings

_HELP = """Caches in the memory of the nodes.

\b
Examples:
  kvctl cache create pages --capacity 64MiB --policy lru --ttl 10m
  kvctl cache get pages                        how full it is, and how well it does
  kvctl cache apply caches.yaml --dry-run      what would change
  kvctl cache rm pages
"""

cache = LazyGroup("cache", help=_HELP, short_help="Caches in the memory of the nodes.", no_args_is_help=True)


def _parse(tree: Any) -> Mapping[str, Document]:
    from kvstore.documents import check_name
    from kvstore.errors import InvalidArgument
    from kvstore.wire.cache_bodies import document_of, parse_definition

    if not isinstance(tree, Mapping):
        raise InvalidArgument("expected caches by name")
    return {check_name(name): document_of(parse_definition(each, f"{name}.")) for name, each in tree.items()}


_CACHES = Documents("/v1/caches", "cache", "caches", _parse)


@cache.command("create", cls=Command, is_write=True, short_help="Make a cache.")
@click.argument("name")
@click.option("--capacity", default="64MiB", show_default=True, help="Memory that it may take on each node.")
@click.option(
    "--policy",
    default="lru",
    show_default=True,
    type=click.Choice(["fifo", "lfu", "lru", "sieve"]),
    help="What goes first when it is full.",
)
@click.option("--ttl", help="How long entries last that come without a time of their own.  [default: no end]")
@pass_settings
def create(settings: Settings, name: str, capacity: str, policy: str, ttl: str | None) -> None:
    """Make the cache NAME. Exits 4 if there is one of that name.

    \b
    Example:
      kvctl cache create pages --capacity 1MiB --ttl 10m
    """
    wanted = {"capacity": capacity, "policy": policy} | ({} if ttl is None else {"ttl": ttl})
    [(name, document)] = _parse({name: wanted}).items()
    with settings.client() as client:
        if name in client.fetch("GET", _CACHES.route)[_CACHES.kinds]:
            raise Failure(
                f"there is a cache {name} already: change it with apply", exit_codes.PRECONDITION_FAILED
            )
        output.show(settings.form(), client.fetch("PUT", _CACHES.path(name), document))


@cache.command("apply", cls=Command, is_write=True, short_help="Write the caches of a YAML file.")
@click.argument("file")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@pass_settings
def apply(settings: Settings, file: str, dry_run: bool) -> None:
    """Write the caches of FILE (- is stdin), which has them by name, and show what changes. One that changes
    begins empty. Others stay as they are.

    \b
    Examples:
      echo 'html: {capacity: 1MiB, policy: sieve, ttl: 10m}' | kvctl cache apply - --dry-run
      echo 'html: {capacity: 1MiB, policy: sieve, ttl: 10m}' | kvctl cache apply -
    """
    _CACHES.apply(settings, file, is_dry=dry_run)


@cache.command("ls", cls=Command, short_help="List the caches.")
@pass_settings
def ls(settings: Settings) -> None:
    """List the caches.

    \b
    Example:
      kvctl cache ls
    """
    _CACHES.ls(settings, ("capacity", "policy", "ttl"))


@cache.command("get", cls=Command, short_help="Show a cache, and how it does.")
@click.argument("name")
@pass_settings
def get(settings: Settings, name: str) -> None:
    """Show the cache NAME with its entries, hits, misses and evictions on all nodes. Exits 3 if there is
    none.

    \b
    Example:
      kvctl cache get pages -o json || true
    """
    _CACHES.get(settings, name)


@cache.command("rm", cls=Command, is_write=True, short_help="Delete a cache with its entries.")
@click.argument("name")
@pass_settings
def rm(settings: Settings, name: str) -> None:
    """Delete the cache NAME with its entries. Exits 3 if there is none.

    \b
    Example:
      kvctl cache rm pages || true
    """
    _CACHES.rm(settings, name)
