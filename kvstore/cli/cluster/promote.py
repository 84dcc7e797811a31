"""`kvctl cluster promote`, which makes a standby writable."""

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
from kvstore.errors import InvalidArgument, OutcomeUnknown, ReadTimeout, Unavailable
from kvstore.service.backup.promotion_check import PromotionCheck

STEP_S = 30.0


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

        def ask(method: str, target: str, _body: None, /, timeout_s: float | None = None) -> Any:
            return driver.call(ApiCall(Kind.REPEATABLE, method, target, codec.content), timeout_s)

        try:
            # A node that cannot check the source refuses this `after`, where it would otherwise promote.
            found = switchover.promote(ask, PromotionCheck().text())
        except InvalidArgument as error:
            if error.fields.get("parameter") != "after":
                raise
            raise Failure(
                "a node of this standby is too old to check that the source has stopped; nothing was changed",
                exit_codes.CHECK_FAILED,
                "promote the standby with the kvctl of its own release",
            ) from error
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
