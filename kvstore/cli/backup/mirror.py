"""`kvctl mirror`."""

from __future__ import annotations

import os
from contextlib import closing

import click

from kvstore.backup.errors import TargetError
from kvstore.backup.mirroring import Mirror
from kvstore.base.runtime import systemd
from kvstore.cli.command import Command
from kvstore.cli.failures import Failure, of_error
from kvstore.cli.global_settings import Settings
from kvstore.cli.progress import Progress
from kvstore.errors import KvError, StandbyRefused, Unauthenticated

REQUEST_S = 15.0
_NEXT_STEPS = {
    "promoted": "to mirror the other way, see 'Survive the loss of a site' in the manual",
    "not-empty": "check the direction: --endpoints is the source, and --to must be an empty cluster",
    "other-mirror": "stop that mirror first",
}


class _TargetSettings(Settings):
    def token(self) -> str | None:
        """The source's token is never sent to the target."""
        found = os.environ.get("KVCTL_TO_TOKEN") or self._from_context().get("token")
        return None if found is None else found.strip()


@click.command(cls=Command)
@click.option("--to", "to", metavar="[https://]HOST:PORT,…", help="Nodes of the standby.")
@click.option("--to-context", metavar="NAME", help="Read the standby's settings from this context.")
@click.option("--to-ca", metavar="FILE", help="Like --ca, for the standby.")
@click.option("--to-cert", metavar="FILE", help="Like --cert, for the standby.")
@click.option("--to-key", metavar="FILE", help="Like --key, for the standby.")
@click.option(
    "--recopy",
    is_flag=True,
    help="If the source no longer has the changes that the standby lacks, replace the standby's data by a "
    "new full copy.",
)
def mirror(
    settings: Settings,
    to: str | None,
    to_context: str | None,
    to_ca: str | None,
    to_cert: str | None,
    to_key: str | None,
    recopy: bool,
) -> None:
    """Copy this cluster into an empty one, and keep that up to date until stopped. The other cluster becomes
    a standby: it serves reads, and refuses writes until `kvctl cluster promote`.

    The global options are for the source. The standby's token comes from KVCTL_TO_TOKEN or --to-context. Both
    need the grant `admin`. After a crash, start the same command again, on any machine.

    It connects only to the addresses that you give, so name several nodes of each cluster.

    The exit code is 7 if the target is refused or has been promoted, or if it needs --recopy.

    \b
    Examples:
      kvctl mirror --to standby1:7401,standby2:7401
      kvctl mirror --context paris --to-context lyon
    """
    if to is None and to_context is None:
        raise click.UsageError("name the standby with --to or --to-context")
    target = _TargetSettings(
        endpoints=to,
        timeout_s=settings.timeout_if_given(),
        context=to_context,
        ca_file=to_ca,
        cert_file=to_cert,
        key_file=to_key,
        sources={"endpoints": "--to"},
    )
    if (to_ca or to_cert or to_key) and not any(
        each.startswith("https://") for each in target.endpoint_list()
    ):
        raise click.UsageError("--to-ca, --to-cert and --to-key are for endpoints that begin with https://")
    with (
        closing(settings.driver(REQUEST_S, is_long=True)) as source_driver,
        closing(target.driver(REQUEST_S, is_long=True)) as target_driver,
        Progress("copied", is_quiet=settings.is_quiet) as progress,
    ):
        systemd.report(f"mirroring to {to or to_context}")
        try:
            Mirror(source_driver, target_driver, progress.report, may_recopy=recopy).run()
        except TargetError as error:
            raise _of_target(error.cause) from error


def _of_target(error: KvError) -> Failure:
    if not isinstance(error, StandbyRefused):
        error.detail = f"the target: {error.detail}"
    failure = of_error(error)
    if isinstance(error, StandbyRefused):
        failure.next_step = _NEXT_STEPS.get(error.fields.get("reason", ""))
    elif isinstance(error, Unauthenticated):
        failure.next_step = "set KVCTL_TO_TOKEN; a standby also accepts the tokens of its source"
    elif error.retryable:
        failure.next_step = "check --to, and that the target's nodes run"
    return failure
