"""`kvctl cache create`, `apply`, `ls`, `get` and `rm`."""

from collections.abc import Mapping
from typing import Any

import click

from kvstore.cli.apps.document_commands import Document, Documents
from kvstore.cli.command import LazyGroup
from kvstore.cli.global_settings import Settings

_HELP = """Manage shared caches, which are kept in the nodes' memory.

\b
Examples:
  kvctl cache create pages --capacity 64MiB --policy lru --ttl 10m
  kvctl cache get pages                        show its size and hit counts
  kvctl cache apply caches.yaml --dry-run      show what would change
  kvctl cache rm pages
"""

cache = LazyGroup("cache", help=_HELP, no_args_is_help=True)


def _parse(tree: Any) -> Mapping[str, Document]:
    from kvstore.errors import InvalidArgument
    from kvstore.rules.caches.definition import document_of, parse_definition
    from kvstore.rules.documents import check_name

    if not isinstance(tree, Mapping):
        raise InvalidArgument("expected caches by name")
    return {check_name(name): document_of(parse_definition(each, f"{name}.")) for name, each in tree.items()}


_CACHES = Documents("/v1/caches", "cache", "caches", _parse, may_be_empty=("ttl",))
_CACHES.add_commands(
    cache,
    ("capacity", "policy", "ttl"),
    "html: {capacity: 1MiB, policy: sieve, ttl: 10m}",
    apply="A cache that changes is emptied.",
    get="The numbers of entries, hits, misses and evictions cover all nodes.",
    rm="Its entries are deleted too.",
)


@cache.command("create", is_write=True, short_help="Create a cache.")
@click.argument("name")
@click.option("--capacity", default="64MiB", show_default=True, help="Memory limit on each node.")
@click.option(
    "--policy",
    default="lru",
    show_default=True,
    type=click.Choice(["fifo", "lfu", "lru", "sieve"]),
    help="Eviction policy.",
)
@click.option("--ttl", help="Time to live of entries that have none of their own.  [default: unlimited]")
def create(settings: Settings, name: str, capacity: str, policy: str, ttl: str | None) -> None:
    """Create the cache NAME. Exits 4 if it exists already.

    \b
    Example:
      kvctl cache create pages --capacity 1MiB --ttl 10m
    """
    wanted = {"capacity": capacity, "policy": policy} | ({} if ttl is None else {"ttl": ttl})
    [(name, document)] = _parse({name: wanted}).items()
    settings.show(_CACHES.create(settings, name, document))
