"""`kvctl backup restore --prefix`: shows what would change, asks, and tells the outcome."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

import click

from kvstore.backup.archive.folding import Moment
from kvstore.backup.clocks import measure_skew_ms
from kvstore.backup.full.reverting import PROTECTED, WRITES, Choices, Tally, compared
from kvstore.backup.full.sources import Source
from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.global_settings import Settings
from kvstore.cli.progress import Progress, show
from kvstore.reserved import RESERVED

KINDS: Final = {
    "create": "missing now, to be created",
    "overwrite": "changed since, to be overwritten",
    "delete": "created since, to be deleted",
    "same": "the same as then",
    "keep_changed": "changed since, kept because of --only-missing",
    "keep_new": "created since, kept (--delete-new deletes them)",
    "expired": "not restored: their time to live has run out since",
    "lease_ended": "not restored: their lease has ended since",
    "reserved": "not restored: only their own routes or ports write them",
    "raced": "not written: changed since the comparison",
    "too_large": "not restored: above this cluster's limits",
    "over_quota": "not restored: a quota is full",
}
_DONE: Final = {"create": "created", "overwrite": "overwritten", "delete": "deleted"}


def check(choices: Choices, is_confirmed: bool) -> None:
    if choices.only_missing and choices.delete_new:
        raise click.UsageError("--only-missing and --delete-new exclude each other")
    if not choices.prefix and (is_confirmed or not sys.stdin.isatty()):
        raise Failure(
            "an empty --prefix means ALL keys of the store, and may come from an unset variable",
            exit_codes.USAGE,
            "name a prefix. To set all keys back, run it in a terminal without --yes",
        )
    for prefix in filter(choices.prefix.startswith, PROTECTED):
        raise Failure(
            f"--prefix cannot write keys below {prefix.decode()}: they {RESERVED[prefix].purpose}",
            exit_codes.USAGE,
            "restore without --prefix into a spare cluster, and copy them from there",
        )


def revert(
    settings: Settings, source: Source, choices: Choices, is_confirmed: bool, timeout_s: float
) -> None:
    manifest = source.manifest
    if manifest.missing and choices.delete_new:
        raise click.UsageError(
            "with a partial backup, --delete-new would delete the keys of the missing shards"
        )
    with settings.client(is_long=True) as client, ExitStack() as stack:
        cluster = client.fetch("GET", "/v1/cluster", timeout=timeout_s)
        if cluster["id"] != manifest.cluster_id:
            output.warn(
                f"the backup is of another cluster: {manifest.cluster} with the id {manifest.cluster_id}"
            )
        skew_ms = source.cut.skew_ms if isinstance(source, Moment) else 0
        choices = choices._replace(skew_ms=skew_ms - measure_skew_ms(client._driver, show))
        reverter = stack.enter_context(compared(client, source, choices, timeout_s))
        planned, done = reverter.planned, reverter.done
        where = f"that begin with {output.printable(choices.prefix)!r}" if choices.prefix else "of the store"
        if not planned.counts:
            raise Failure(
                f"the HTTP API has no keys {where}, neither now nor at {manifest.created}. --prefix does not "
                "cover the keys of the etcd and Redis ports, although backups have them",
                exit_codes.NOT_FOUND,
                "check the prefix and the moment. For keys of those ports, restore without --prefix into a "
                "spare cluster, and copy them from there",
            )
        if not (settings.is_quiet and is_confirmed):
            output.say(
                "\n".join([f"The keys {where}, compared with {manifest.created}:", *_lines(planned, KINDS)])
            )
        if not is_confirmed:
            _confirm(sum(planned.counts[kind] for kind in WRITES))
        with Progress("restored", is_quiet=settings.is_quiet) as progress:
            reverter.write(progress.report)
    if not settings.is_quiet or done.counts.keys() - WRITES:
        output.say(
            "\n".join(
                ["Done:" if done.counts else "There is nothing to write.", *_lines(done, KINDS | _DONE)]
            )
        )
    outcomes = done.counts + Counter({kind: n for kind, n in planned.counts.items() if kind not in WRITES})
    facts = {_DONE.get(kind, kind): outcomes[kind] for kind in KINDS}
    settings.show_on_request({"moment": manifest.created, **facts})
    if count := done.counts["raced"]:
        problem = f"{count:,} key(s) changed after the comparison, and were left as they are"
        raise Failure(problem, exit_codes.PRECONDITION_FAILED, "to compare them anew, run it again")
    if count := done.counts["too_large"]:
        problem = f"{count:,} key(s) are too large for this cluster"
        raise Failure(problem, exit_codes.CHECK_FAILED, "raise its `limits`, and run it again")
    if count := done.counts["over_quota"]:
        problem = f"{count:,} key(s) do not fit into a quota"
        raise Failure(
            problem, exit_codes.CHECK_FAILED, "make room or raise it (`kvctl quota ls`), and run it again"
        )


def _confirm(count: int) -> None:
    if count and not sys.stdin.isatty():
        raise Failure(
            f"this would write {count:,} key(s); nothing was changed", exit_codes.USAGE, "repeat with --yes"
        )
    if count and not click.confirm(f"Write {count:,} key(s)?", err=True):
        raise Quiet(exit_codes.FAILURE)


def _lines(tally: Tally, words: dict[str, str]) -> Iterator[str]:
    for kind in filter(tally.counts.get, words):
        named = [output.printable(key) for key in tally.named.get(kind, ())]
        more = ", …" if tally.counts[kind] > len(named) else ""
        yield f"{tally.counts[kind]:>9,}  {words[kind]}" + (f": {', '.join(named)}{more}" if named else "")
