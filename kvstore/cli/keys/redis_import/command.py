"""Finds and checks both sides, runs the copy, and reports its result."""

from __future__ import annotations

import os
import time
from contextlib import closing
from dataclasses import replace

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.keys.redis_import import urls
from kvstore.cli.keys.redis_import.copying import Copier
from kvstore.cli.keys.redis_import.source import REPEAT, Source
from kvstore.cli.keys.redis_import.target import TEMPORARY_MS, Target, temporary_name
from kvstore.cli.keys.redis_import.urls import Server
from kvstore.cli.progress import Progress

_DATABASES = range(16)
_ANNOUNCING_S = 3.0
"""The nodes of a new cluster announce their Redis ports a moment after these begin to answer."""


def run(settings: Settings, url: str, to: str | None, database: int | None, timeout_s: float) -> None:
    server = urls.parse(url, "the source", os.environ.get("REDISCLI_AUTH", ""))
    named = None if to is None else urls.parse(to, "--to", settings.token() or "")
    database = _database_of(server, named, database)
    with closing(Source(server, timeout_s)) as source:
        source.prepare()
        count = source.key_count()
        with closing(Target(_ports(settings, named), database, timeout_s)) as target:
            target.retrying(_check_different, source, target)
            settings.tell(
                f"copying {count:,} key(s) from database {source.database} of {server} to database {database}"
            )
            if others := source.other_databases():
                listed = ", ".join(f"/{number} ({keys:,})" for number, keys in others.items())
                settings.tell(f"other databases of the source have keys, and need their own import: {listed}")
            if target.retrying(target.delete_leftovers):
                settings.tell(
                    f"database {database} has keys: those of the same name are replaced, others stay"
                )
            _copy(settings, source, target, count)


def _database_of(source: Server, named: Server | None, option: int | None) -> int:
    given = {option, None if named is None else named.database}
    chosen = [each for each in given if each is not None] or [source.database or 0]
    if len(chosen) > 1:
        raise click.UsageError("--to and --database name different databases")
    if chosen[0] not in _DATABASES:
        raise click.UsageError(f"cannot import into database {chosen[0]}: give --database from 0 to 15")
    return chosen[0]


def _ports(settings: Settings, named: Server | None) -> list[Server]:
    """Returns the Redis ports to try. What the URL of --to lacks comes from kvctl's settings."""
    if named is not None:
        if named.tls is not None and not named.has_tls_files:
            named = replace(named, tls=settings.tls([f"https://{named}"]))
        return [named]
    token, tls = settings.token() or "", settings.tls(settings.endpoint_list())
    ports = [urls.parse(f"redis://{each}", "a node's `resp`", token) for each in _announced(settings)]
    return [replace(each, tls=tls) for each in ports]


def _announced(settings: Settings) -> list[str]:
    deadline = time.monotonic() + _ANNOUNCING_S
    while True:
        nodes = settings.fetch("GET", "/v1/routes")["nodes"]
        if addresses := [node["resp"] for node in nodes if node.get("resp")]:
            return addresses
        if time.monotonic() >= deadline:
            raise Failure(
                "no node announces a Redis port",
                next_step="give the nodes a `resp` in cluster.yaml, or name the port: --to redis://HOST:PORT",
            )
        time.sleep(0.1)


def _check_different(source: Source, target: Target) -> None:
    """Addresses prove nothing, since every node and every balancer has its own. So this writes a key."""
    name = temporary_name()
    target.unfinished.append(name)
    target.ask(b"SET", name, b"", b"PX", b"%d" % TEMPORARY_MS)
    is_same = source.exchange([[b"EXISTS", name]]) == [1]
    target.delete_unfinished()
    if is_same:
        raise Failure(
            f"the source is the target itself: database {target.database} of this cluster", exit_codes.USAGE
        )


def _copy(settings: Settings, source: Source, target: Target, count_before: int) -> None:
    with Progress("imported", is_quiet=settings.is_quiet) as progress:
        copier = Copier(source, target, progress)
        try:
            for names in source.names():
                copier.copy(names)
            missed_count = _count_missed(source, target, copier.left_out_hashes)
        except KeyboardInterrupt:
            progress.say(f"next: {REPEAT}")
            raise
    count_after = source.key_count()
    counts = {"imported": progress.keys, "vanished": copier.vanished_count, "refused": copier.left_out_count}
    settings.show_on_request(counts | {"missed": missed_count, "left_out": copier.left_out})
    settings.tell(progress.text())
    if copier.vanished_count or count_after != count_before:
        output.warn(
            f"the source changed during the copy: it had {count_before:,} key(s) and now has "
            f"{count_after:,}, and {copier.vanished_count:,} vanished before they were copied. That is "
            "normal if keys expire. Otherwise stop the programs that write, and repeat the command"
        )
    if missed_count:
        output.warn(
            f"{missed_count:,} key(s) of the source are not in the target, as happens to keys that are added "
            "or renamed during the copy. Stop the programs that write, and repeat the command"
        )
    if copier.left_out_count:
        raise Failure(f"{copier.left_out_count} key(s) were left out, and {progress.keys:,} imported")


def _count_missed(source: Source, target: Target, left_out_hashes: set[int]) -> int:
    """Lists the source again, and counts the keys that the target lacks. SCAN may skip a key that is renamed
    meanwhile, and the number of keys does not show that."""
    count = 0
    for listed in source.names():
        names = [name for name in listed if hash(name) not in left_out_hashes]
        replies = target.retrying(target.run, [[[b"EXISTS", name]] for name in names])
        absent = [[b"EXISTS", name] for name, reply in zip(names, replies, strict=True) if reply != [1]]
        # A key that has just expired on both sides is not missing.
        count += source.exchange(absent).count(1)
    return count
