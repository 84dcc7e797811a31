"""The options that several commands of `kvctl backup` share."""

import click

REQUEST_S = 30.0
"""Default of --timeout: long enough that a node restart or a change of leader does not abort the run."""
RATE_MIN = 1e-6


def _checked_rate(context: click.Context, option: click.Parameter, rate: float | None) -> float | None:
    if rate is not None and not rate >= RATE_MIN:
        raise click.BadParameter(f"expected a number of at least {RATE_MIN:f}")
    return rate


rate_option = click.option(
    "--rate", type=float, callback=_checked_rate, metavar="MB", help="Maximum rate in MB/s."
)
