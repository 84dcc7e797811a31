"""`kvctl cluster promote`, which makes a standby writable."""

import time
from contextlib import closing
from datetime import UTC, datetime
from typing import Any

import click

from kvstore.backup import switchover
from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure, of_error
from kvstore.cli.global_settings import Settings
from kvstore.client.transport import codec
from kvstore.client.transport.plan import ApiCall, Kind
from kvstore.errors import OutcomeUnknown, ReadTimeout, Unavailable

STEP_S = 30.0
NEXT_CUT_S = 2.5
"""How long to wait for a newer cut. If none comes, the mirror counts as stopped."""
SECOND_CUT_S = 10.0
"""How long to wait for another one. The first may have been under way when the source was lost."""


@click.command(cls=Command)
def promote(settings: Settings) -> None:
    """Make a standby writable at its last whole cut, which is the newest consistent state that it has of the
    source. It never gets the source's later writes, and no mirror can write to it again. This cannot be
    undone. The source is not stopped, so keep clients away from the source.

    The command refuses while the source's changes still arrive. Then use `kvctl cluster switchover`, or stop
    the source and the mirror first.

    If the command is interrupted, repeat it. The exit code is 7 if changes still arrive, or if the cluster is
    not a standby or has no whole cut.

    \b
    Examples:
      kvctl --context standby cluster status
      kvctl --context standby cluster promote
    """
    with closing(settings.driver(STEP_S, is_long=False)) as driver:

        def ask(method: str, target: str, _body: None) -> Any:
            return driver.call(ApiCall(Kind.REPEATABLE, method, target, codec.content), None)

        try:
            if _gets_cuts(ask):
                raise Failure(
                    "the source's changes still arrive, so both sites would take writes; nothing was changed",
                    exit_codes.CHECK_FAILED,
                    "to switch without a loss, run `kvctl cluster switchover` at the source. To give the "
                    "source up, stop it and the mirror, and repeat this. To rehearse, stop only the mirror",
                )
            found = switchover.promote(ask)
        except (OutcomeUnknown, ReadTimeout, Unavailable) as error:
            failure = of_error(error)
            failure.next_step = "repeat `kvctl cluster promote` once every shard has a leader"
            raise failure from error
    if not found["whole"]:
        output.warn(
            "a shard of this standby has lost data with its majority or was set back, so the cut is not whole"
        )
    settings.show({"promoted": True, "source": found["source"], "cut": moment(found["cut_ms"])})


def _gets_cuts(ask: switchover.Site) -> bool:
    """Whether a mirror still feeds the standby with newer states of the source (*cuts*). The age of the last
    cut does not tell, because a mirror may be far behind, and clocks may differ."""

    def cut_ms() -> int:
        return ask("GET", "/v1/info", None).get("standby", {}).get("cut_ms") or 0

    if not (last_ms := cut_ms()):
        return False
    for wait_s in (NEXT_CUT_S, SECOND_CUT_S):
        until = time.monotonic() + wait_s
        while (newest_ms := cut_ms()) <= last_ms:
            if time.monotonic() >= until:
                return False
            time.sleep(switchover.LOOK_S)
        last_ms = newest_ms
    return True


def moment(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
