"""`kvctl cluster recover`: restarts shards that have lost the majority of their replicas for good."""

from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.responses import as_object, rows_of
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure, of_error
from kvstore.cli.global_settings import Settings
from kvstore.client import api_calls
from kvstore.client.blocking.driver import Driver
from kvstore.errors import OutcomeUnknown
from kvstore.types import shard_name

PATH = "/v1/cluster/recover"
TAKE_S = 300.0
"""Default of --timeout. It is long because recovery applies the remaining log of each surviving replica."""
_RESTORE = "bring one of the dead nodes back, or restore into a new cluster: kvctl backup restore DIR"
_SHARD_COLUMNS = ("shard", "goes_on_from", "keys", "complete_until", "put_aside")
_TORN_COLUMNS = ("transaction", "done_in", "lost_in", "keys", "certain")


@click.command(cls=Command)
@click.option("--dead", multiple=True, metavar="NODE,…",
              help="Nodes that are lost for good; may be repeated.")  # fmt: skip
@click.option("--avoid-wrong", "avoids_wrong", is_flag=True,
              help="Prefer an older copy to one that is known to be wrong.")  # fmt: skip
@click.option("--yes", "is_sure", is_flag=True, help="Recover; without it, only show the plan.")
def recover(settings: Settings, dead: tuple[str, ...], avoids_wrong: bool, is_sure: bool) -> None:
    """Recover shards that have lost the majority of their replicas for good. Each shard continues from its
    most complete copy on the remaining nodes. Data that only the dead nodes had is lost: any writes
    acknowledged after the time that the plan shows. The other copies are put aside: see `kvctl aside`.

    Switch off the dead nodes' machines first. These nodes are removed permanently and cannot rejoin. Leave
    out --dead if all nodes are up, and the majority was lost to quarantines.

    The shards serve again only after cross-shard transactions are settled. Transactions that lost a part are
    listed: check their keys. If the command is interrupted, run it again to resume.

    \b
    Examples:
      kvctl cluster recover --dead n2,n3
      kvctl cluster recover --dead n2,n3 --yes
    """
    nodes = list(dict.fromkeys(" ".join(dead).replace(",", " ").split()))
    names, is_table = ", ".join(nodes), settings.form() == "table"
    driver = settings.driver(TAKE_S, is_long=False)
    torn: list[dict[str, Any]] = []
    leases: dict[str, Any] | None = None
    with closing(driver):
        plan = _step(driver, "plan", dead=nodes, avoid_wrong=avoids_wrong)
        is_needed = bool(plan["shards"] or plan["unsettled"])
        if is_table:
            _show_plan(plan)
        _warn_of_wrong_copies(plan, avoids_wrong)
        gone = ", ".join(str(shard_name(each["shard"])) for each in plan["shards"] if each["node"] is None)
        if is_sure and is_needed and not gone:
            _step(driver, "take", dead=nodes, avoid_wrong=avoids_wrong)
            torn = rows_of(_step(driver, "settle"), "torn", PATH)
        # Only this run learns of the torn transactions, so they are shown even if `open` fails.
        if is_table and torn:
            output.show_rows("table", "torn", map(_torn_row, torn), _TORN_COLUMNS)
        if torn:
            output.say(f"{len(torn)} transactions have lost a part: check their keys")
        try:
            if is_sure and not gone and (is_needed or _all_have_leaders(driver)):
                # An earlier run may have opened all shards, and not yet deleted the keys of lost leases.
                leases = _step(driver, "open").get("leases")
            elif is_sure and not gone:
                reason = "a shard has no leader; repeat the command once all have one"
                leases = {"deleted_keys": 0, "revoked_leases": 0, "skipped": reason}
        finally:
            if not is_table:
                settings.show({**plan, "torn": torn, "leases": leases})
    has_changed_leases = leases is not None and _report_leases(leases)
    if gone:
        found = f"no copy is left of shard {gone}: nothing was changed"
        if is_sure:
            raise Failure(found, exit_codes.CHECK_FAILED, _RESTORE)
        output.say(f"{found}; {_RESTORE}")
    elif not is_needed:
        verdict = "nothing else" if has_changed_leases else "nothing"
        output.say(f"{verdict} to recover: every shard has a majority{f' without {names}' if nodes else ''}")
        if nodes:
            output.say(f"if a node waits for {names} before it votes, `kvctl doctor` says what to do")
    elif not is_sure:
        first = f"switch off {names} for good, then " if nodes else ""
        output.say(f"nothing is changed yet: {first}add --yes")
    else:
        step = "add nodes to restore replication" if nodes else "see `kvctl doctor` for replicas to rebuild"
        settings.hint(f"all shards are serving; {step}")


def _report_leases(leases: dict[str, Any]) -> bool:
    """Returns whether the recovery has changed a key or a lease."""
    deleted, revoked = leases["deleted_keys"], leases["revoked_leases"]
    if leases["skipped"]:
        output.warn(f"the keys of lost leases were not looked for: {leases['skipped']}")
    elif deleted or revoked:
        output.say(f"keys of lost leases deleted: {deleted}; leases revoked again: {revoked}")
    return bool(deleted or revoked)


def _all_have_leaders(driver: Driver) -> bool:
    """A shard with a majority has none while a node waits before it votes."""
    listed = as_object(driver.call(api_calls.fetch("GET", "/v1/shards"), None), "/v1/shards")
    return all(each.get("leader") for each in rows_of(listed, "shards", "/v1/shards"))


def _step(driver: Driver, step: str, **fields: Any) -> dict[str, Any]:
    # Recovered shards jump to this revision, so that they never reuse the revision of a lost write. It is
    # 2**20 times the Unix time in seconds, which no shard can have reached.
    body = {"step": step, "revision": int(datetime.now(UTC).timestamp()) << 20, **fields}
    try:
        return as_object(driver.call(api_calls.fetch("POST", PATH, body), None), PATH)
    except OutcomeUnknown as error:
        failure = of_error(error)
        raise Failure(error.detail, failure.exit_code, "run the same command again to resume") from error


def _show_plan(plan: dict[str, Any]) -> None:
    rows = [
        {
            "shard": shard_name(each["shard"]),
            "goes_on_from": _source(each),
            "keys": each["keys"],
            "complete_until": _time_before(each["silent_s"]),
            "put_aside": each["aside"],
        }
        for each in rows_of(plan, "shards", PATH)
    ]
    if rows:
        output.show_rows("table", "shards", rows, _SHARD_COLUMNS)
    for shard in plan["unsettled"]:
        click.echo(f"shard {shard} waits for its transactions to be settled")


def _warn_of_wrong_copies(plan: dict[str, Any], avoids_wrong: bool) -> None:
    for loss in plan["shards"]:
        if loss.get("wrong"):
            advice = "no better copy is left, so check its keys or restore a backup"
            if not avoids_wrong and (loss["aside"] or "ancestor" in loss):
                advice = "--avoid-wrong prefers an older copy, which lacks the latest writes"
            which = f"{loss['node']}'s copy of shard {shard_name(loss['shard'])}"
            output.warn(f"{which} is known to have wrong records: {advice}")


def _source(loss: dict[str, Any]) -> str:
    if "ancestor" in loss:
        return f"{loss['node']} (part of shard {loss['ancestor']})"
    return str(loss["node"] or "no copy is left")


def _torn_row(torn: dict[str, Any]) -> dict[str, Any]:
    return torn | {"transaction": torn["txn"], "done_in": torn["done"], "lost_in": torn["lost"]}


def _time_before(seconds: float | None) -> str:
    """Formats the local time that was `seconds` ago: the time at which a replica last heard from its leader.
    `seconds` is None if the replica's node has restarted since, which gives "unknown"."""
    if seconds is None:
        return "unknown"
    return (datetime.now(UTC) - timedelta(seconds=seconds)).astimezone().strftime("%H:%M:%S")
