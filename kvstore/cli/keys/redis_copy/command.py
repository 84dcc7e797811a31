"""Finds and checks both sides, runs the copy and the comparison, and reports its result."""

import os
import time
from contextlib import closing
from dataclasses import replace

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.keys.comparison import Differences, Pruning
from kvstore.cli.keys.redis_copy import not_copied, urls
from kvstore.cli.keys.redis_copy.comparing import Comparer
from kvstore.cli.keys.redis_copy.copying import Copier
from kvstore.cli.keys.redis_copy.database import TEMPORARY_MS, Database, temporary_name
from kvstore.cli.keys.redis_copy.source import REPEAT, Readable, Source, names_of, other_databases
from kvstore.cli.keys.redis_copy.urls import Server
from kvstore.cli.progress import Progress

_DATABASES = range(16)
_ANNOUNCING_S = 3.0
"""The nodes of a new cluster announce their Redis ports a moment after these begin to answer."""


def import_from(
    settings: Settings,
    url: str,
    port_url: str | None,
    database: int | None,
    pruning: Pruning,
    timeout_s: float,
) -> None:
    server = urls.parse(url, "the source", os.environ.get("REDISCLI_AUTH", ""))
    named = None if port_url is None else urls.parse(port_url, "--to", settings.token() or "")
    database = _database_of(server, named, database)
    with closing(Source(server, timeout_s)) as source:
        source.prepare(must_be_current=pruning.is_wanted)
        count = source.key_count()
        with closing(_port(settings, named, database, timeout_s, "--to")) as target:
            target.retrying(_check_different, source, target)
            settings.tell(
                f"copying {count:,} key(s) from database {source.database} of {server} to database {database}"
            )
            if target.retrying(target.delete_leftovers):
                settings.tell(f"database {database} has keys: those of the same name are replaced")
            for warning in not_copied.missing_commands(source, target):
                output.warn(warning)
            _copy(settings, source, target, pruning, "import")


def export_to(
    settings: Settings,
    url: str,
    port_url: str | None,
    database: int | None,
    pruning: Pruning,
    timeout_s: float,
    *,
    may_replace: bool,
) -> None:
    server = urls.parse(url, "--to", os.environ.get("REDISCLI_AUTH", ""))
    named = None if port_url is None else urls.parse(port_url, "--from", settings.token() or "")
    database = _database_of(server, named, database)
    with (
        closing(_port(settings, named, database, timeout_s, "--from")) as source,
        closing(Database([server], server.database or 0, timeout_s, port_option=None)) as target,
    ):
        target.retrying(_check_different, source, target)
        if warning := source.retrying(source.old_site_warning):
            output.warn(warning)
        place = f"database {target.database} of {server}"
        if target.retrying(target.delete_leftovers) and not may_replace:
            next_step = "name an empty database, or add --replace to overwrite keys of the same name"
            raise Failure(f"{place} has keys; nothing was copied", exit_codes.USAGE, next_step)
        settings.tell(f"copying database {database} to {place}")
        _copy(settings, source, target, pruning, "export")


def _database_of(other: Server, named: Server | None, option: int | None) -> int:
    """Returns the number of the database to use on kvstore's Redis port."""
    given = {option, None if named is None else named.database}
    chosen = [each for each in given if each is not None] or [other.database or 0]
    if len(chosen) > 1:
        raise click.UsageError("the port's URL and --database name different databases")
    if chosen[0] not in _DATABASES:
        raise click.UsageError(f"cannot use the port's database {chosen[0]}: give --database from 0 to 15")
    return chosen[0]


def _port(settings: Settings, named: Server | None, database: int, timeout_s: float, option: str) -> Database:
    """Connects to the Redis port. `named` is the URL that was given with `option`, if any. Whatever it leaves
    out is taken from kvctl's settings."""
    if named is None:
        token, tls = settings.token() or "", settings.tls(settings.endpoint_list())
        found = [
            urls.parse(f"redis://{each}", "a node's `resp`", token) for each in _announced(settings, option)
        ]
        servers = [replace(each, tls=tls) for each in found]
    elif named.tls is not None and not named.has_tls_files:
        servers = [replace(named, tls=settings.tls([f"https://{named}"]))]
    else:
        servers = [named]
    return Database(servers, database, timeout_s, port_option=option)


def _announced(settings: Settings, option: str) -> list[str]:
    deadline = time.monotonic() + _ANNOUNCING_S
    while True:
        nodes = settings.fetch("GET", "/v1/routes")["nodes"]
        if addresses := [node["resp"] for node in nodes if node.get("resp")]:
            return addresses
        if time.monotonic() >= deadline:
            raise Failure(
                "no node announces a Redis port",
                next_step=f"give the nodes a `resp` in cluster.yaml, or name it: {option} redis://HOST:PORT",
            )
        time.sleep(0.1)


def _check_different(source: Readable, target: Database) -> None:
    """Checks that source and target are different databases, by writing a key to the target and looking for
    it in the source. Addresses cannot show that, since one cluster has many."""
    name = temporary_name()
    target.unfinished.append(name)
    target.ask(b"SET", name, b"", b"PX", b"%d" % TEMPORARY_MS)
    is_same = source.exchange([[b"EXISTS", name]]) == [1]
    target.delete_unfinished()
    if is_same:
        raise Failure(
            f"the source is the target itself: database {target.database} of this cluster", exit_codes.USAGE
        )


def _copy(settings: Settings, source: Readable, target: Database, pruning: Pruning, verb: str) -> None:
    if others := other_databases(source):
        listed = ", ".join(f"/{number} ({keys:,})" for number, keys in others.items())
        settings.tell(f"other databases of the source have keys, and need their own {verb}: {listed}")
    for warning in not_copied.warnings(source, target):
        output.warn(warning)
    with closing(Differences(pruning)) as differences:
        try:
            with Progress(f"{verb}ed", is_quiet=settings.is_quiet) as copied:
                copier = Copier(source, target, copied)
                for names in names_of(source):
                    copier.copy(names)
            settings.tell(copied.text())
            if copier.vanished_count:
                output.warn(
                    f"of the source's keys, {copier.vanished_count:,} vanished before they were copied. That "
                    "is normal if keys expire. Otherwise stop the programs that write, and repeat the command"
                )
            comparer = Comparer(copier)
            with Progress("compared", is_quiet=settings.is_quiet) as compared:
                comparer.run(differences, compared)
        except KeyboardInterrupt:
            output.say(f"next: {REPEAT}")
            raise
        differences.settle(comparer.prune)
    counts = {f"{verb}ed": copied.keys, "vanished": copier.vanished_count, "refused": copier.left_out_count}
    settings.show_on_request({**counts, "missed": 0, "left_out": copier.left_out, **differences.counts()})
    differences.require_none_missed(may_evict=verb == "export")
    if copier.left_out_count:
        raise Failure(f"{copier.left_out_count} key(s) were left out, and {copied.keys:,} {verb}ed")
    settings.tell(f"compared {compared.keys:,} key(s): the target has all, with their values and deadlines")
