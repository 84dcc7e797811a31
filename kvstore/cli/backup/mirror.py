"""`kvctl mirror`, which keeps a standby cluster up to date."""

from contextlib import closing

import click

from kvstore.backup.errors import TargetError
from kvstore.backup.mirroring import Mirror
from kvstore.base.runtime import systemd
from kvstore.cli.backup.standby_options import of_target, standby_options, standby_settings
from kvstore.cli.command import Command
from kvstore.cli.global_settings import Settings
from kvstore.cli.progress import Progress

REQUEST_S = 15.0


@click.command(cls=Command)
@standby_options
@click.option(
    "--recopy",
    is_flag=True,
    help="If the source no longer has the changes that the standby lacks, replace the standby's data by a "
    "new full copy.",
)
def mirror(settings: Settings, recopy: bool, **standby: str | None) -> None:
    """Copy this cluster into an empty one, and keep that up to date until stopped. The other cluster becomes
    a standby: it serves stale reads, and refuses writes until `kvctl cluster promote`.

    The global options are for the source. The standby's token comes from KVCTL_TO_TOKEN or --to-context. It
    needs the grant `admin`, and the source's token `backup`. After a crash, start the same command again, on
    any machine.

    It connects only to the addresses that you give, so name several nodes of each cluster.

    The exit code is 7 if the target is refused or has been promoted, or if it needs --recopy.

    \b
    Examples:
      kvctl mirror --to standby1:7401,standby2:7401
      kvctl mirror --context paris --to-context lyon
    """
    target = standby_settings(settings, **standby)
    with (
        closing(settings.driver(REQUEST_S, is_long=True)) as source_driver,
        closing(target.driver(REQUEST_S, is_long=True)) as target_driver,
        Progress("copied", is_quiet=settings.is_quiet) as progress,
    ):
        systemd.report(f"mirroring to {standby['to'] or standby['to_context']}")
        try:
            Mirror(source_driver, target_driver, progress.report, may_recopy=recopy).run()
        except TargetError as error:
            raise of_target(error.cause) from error
