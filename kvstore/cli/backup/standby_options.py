"""The options and errors of the commands that talk to a standby as well as to its source."""

from collections.abc import Callable

import click

from kvstore.cli.failures import Failure, of_error
from kvstore.cli.global_settings import Credential, Settings, exported_credential
from kvstore.errors import KvError, StandbyRefused, Unauthenticated

_OPTIONS = (
    click.option("--to", "to", metavar="[https://]HOST:PORT,…", help="Nodes of the standby."),
    click.option("--to-context", metavar="NAME", help="Read the standby's settings from this context."),
    click.option("--to-ca", metavar="FILE", help="Like --ca, for the standby."),
    click.option("--to-cert", metavar="FILE", help="Like --cert, for the standby."),
    click.option("--to-key", metavar="FILE", help="Like --key, for the standby."),
)
_NEXT_STEPS = {
    "promoted": "to mirror the other way, see 'Come back' in the manual's page on standbys",
    "not-empty": "check the direction: --endpoints is the source, and --to must be an empty cluster",
    "no-standby": "check the direction: --endpoints is the source, and --to is its standby",
    "other-mirror": "stop that mirror first",
}


class _TargetSettings(Settings):
    def credential(self) -> Credential:
        """Returns the standby's own token. It never falls back on the source's, which must not be sent to
        another cluster."""
        exported = exported_credential("KVCTL_TO_TOKEN")
        return exported if any(exported) else self._credential_in_context()


def standby_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds the options that `standby_settings` takes."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def standby_settings(
    settings: Settings,
    to: str | None,
    to_context: str | None,
    to_ca: str | None,
    to_cert: str | None,
    to_key: str | None,
) -> Settings:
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
    return target


def of_target(error: KvError) -> Failure:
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
