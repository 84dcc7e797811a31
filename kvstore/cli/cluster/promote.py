"""`kvctl cluster promote`."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime
from typing import Any

import click

from kvstore.cli import output
from kvstore.cli.command import Command
from kvstore.cli.failures import of_error
from kvstore.cli.global_settings import Settings
from kvstore.client import codec
from kvstore.client.plan import ApiCall, Kind
from kvstore.errors import OutcomeUnknown, ReadTimeout, Unavailable

STEP_S = 30.0


@click.command(cls=Command)
def promote(settings: Settings) -> None:
    """Make a standby writable at its last whole cut. The source's later writes are lost to it, and no mirror
    can write to it again. This cannot be undone, and it does not stop the source: keep clients away from it.

    If the command is interrupted, repeat it. The exit code is 7 if the cluster is no standby, or has no whole
    cut.

    \b
    Examples:
      kvctl --context standby cluster status
      kvctl --context standby cluster promote
    """
    found: dict[str, Any] = {"done": False, "after": ""}
    with closing(settings.driver(STEP_S, is_long=False)) as driver:
        while not found["done"]:
            target = codec.query("/v1/cluster/promote", after=found["after"] or None)
            try:
                found = driver.call(ApiCall(Kind.REPEATABLE, "POST", target, codec.content), None)
            except (OutcomeUnknown, ReadTimeout, Unavailable) as error:
                failure = of_error(error)
                failure.next_step = "repeat `kvctl cluster promote` once every shard has a leader"
                raise failure from error
    if not found["whole"]:
        output.warn(
            "a shard of this standby has lost data with its majority or was set back, so the cut is not whole"
        )
    settings.show({"promoted": True, "source": found["source"], "cut": moment(found["cut_ms"])})


def moment(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
