"""cluster recover: shards go on whose majority is lost for good."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.responses import as_object, rows_of, shard_name
from kvstore.cli.command import Command, pass_settings
from kvstore.cli.failures import Failure, of_error
from kvstore.cli.global_settings import Settings
from kvstore.client import api_calls
from kvstore.client.blocking.driver import Driver
from kvstore.errors import OutcomeUnknown

PATH = "/v1/cluster/recover"
TAKE_S = 300.0
"""Of --timeout. Copies are made of hard links; what takes time is what a copy had not applied yet."""
_RESTORE = "bring one of the dead nodes back, or fill a new cluster: kvctl backup restore DIR"
_SHARD_COLUMNS = ("shard", "goes_on_from", "keys", "complete_until", "put_aside")
_TORN_COLUMNS = ("transaction", "done_in", "lost_in", "keys", "certain")


@click.command(cls=Command, short_help="Go on without nodes that are lost with a majority.")
@click.option("--dead", required=True, multiple=True, metavar="NODE,…",
              help="Nodes that never come back; may be repeated.")  # fmt: skip
@click.option("--yes", "is_sure", is_flag=True, help="Do it; else only say what would be done.")
@pass_settings
def recover(settings: Settings, dead: tuple[str, ...], is_sure: bool) -> None:
    """Have shards serve again that have lost the majority of their replicas for good. Each goes on from its
    best copy on the nodes that are left. What only the dead nodes had is lost: writes that were acknowledged
    after the time that the plan names, if there were any.

    Switch the machines of the dead nodes off first. They are removed for ever, and told so if they come back.

    No shard serves before transactions over several of them are settled. Those of which one part is lost are
    listed: look at their keys. If the command is interrupted, the same one goes on.

    \b
    Examples:
      kvctl cluster recover --dead n2,n3
      kvctl cluster recover --dead n2,n3 --yes
    """
    nodes = list(dict.fromkeys(" ".join(dead).replace(",", " ").split()))
    names, is_table = ", ".join(nodes), settings.form() == "table"
    driver = settings.driver(TAKE_S, is_long=False)
    torn: list[dict[str, Any]] = []
    with closing(driver):
        plan = _step(driver, "plan", dead=nodes)
        is_needed = bool(plan["shards"] or plan["unsettled"])
        if is_table:
            _show_plan(plan)
        gone = ", ".join(str(shard_name(each["shard"])) for each in plan["shards"] if each["node"] is None)
        if is_sure and is_needed and not gone:
            _step(driver, "take", dead=nodes)
            torn = rows_of(_step(driver, "settle"), "torn", PATH)
            _step(driver, "open")
    if not is_table:
        output.show(settings.form(), {**plan, "torn": torn})
    elif torn:
        output.show_rows("table", "torn", map(_torn_row, torn), _TORN_COLUMNS)
    if gone:
        found = f"no copy is left of shard {gone}: nothing was changed"
        if is_sure:
            raise Failure(found, exit_codes.CHECK_FAILED, _RESTORE)
        output.say(f"{found}; {_RESTORE}")
    elif not is_needed:
        output.say(f"nothing to recover: every shard has a majority without {names}")
    elif not is_sure:
        output.say(f"nothing is changed yet: switch off {names} for good, then add --yes")
    else:
        if torn:
            output.say(f"{len(torn)} transactions have lost a part: see to their keys")
        output.hint("all shards serve; add nodes, and they get their replicas", is_quiet=settings.is_quiet)


def _step(driver: Driver, step: str, **fields: Any) -> dict[str, Any]:
    # No store writes so often that it has come so far by its revisions.
    body = {"step": step, "revision": int(datetime.now(UTC).timestamp()) << 20, **fields}
    try:
        return as_object(driver.call(api_calls.fetch("POST", PATH, body), None), PATH)
    except OutcomeUnknown as error:
        failure = of_error(error)
        raise Failure(error.detail, failure.exit_code, "run the same command again: it goes on") from error


def _show_plan(plan: dict[str, Any]) -> None:
    rows = [
        {
            "shard": shard_name(each["shard"]),
            "goes_on_from": each["node"] or "no copy is left",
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


def _torn_row(each: dict[str, Any]) -> dict[str, Any]:
    return {
        "transaction": each["txn"],
        "done_in": each["done"],
        "lost_in": each["lost"],
        "keys": each["keys"],
        "certain": each["certain"],
    }


def _time_before(seconds: float | None) -> str:
    """None: its node has been restarted since."""
    if seconds is None:
        return "unknown"
    return (datetime.now(UTC) - timedelta(seconds=seconds)).astimezone().strftime("%H:%M:%S")
