"""limit apply, ls, get, rm, check, peek, reset."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.apps.document_commands import Document, Documents
from kvstore.cli.command import Command, LazyGroup, pass_settings
from kvstore.cli.failures import Quiet
from kvstore.cli.global_settings import Settings
from kvstore.errors import NotFound

_HELP = """Rate limits: who may ask how often.

\b
Examples:
  kvctl limit apply limits.yaml --dry-run      what would change
  kvctl limit apply limits.yaml                in force on all nodes within a second
  kvctl limit check --user ann && echo served  charge one request
  kvctl limit peek api-minute user:ann         what is left
  kvctl limit reset api-minute user:ann        forget what was spent
"""

limit = LazyGroup("limit", help=_HELP, short_help="Rate limits: policies and checks.", no_args_is_help=True)


def _parse(tree: Any) -> Mapping[str, Document]:
    from kvstore.limiter.policy import document_of, parse_policies

    return {name: document_of(policy) for name, policy in parse_policies(tree).items()}


_POLICIES = Documents("/v1/limits/policies", "policy", "policies", _parse)


@limit.command("apply", cls=Command, is_write=True, short_help="Write the policies of a YAML file.")
@click.argument("file")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@pass_settings
def apply(settings: Settings, file: str, dry_run: bool) -> None:
    """Write the policies of FILE (- is stdin), which has them by name, and show what changes. Others stay as
    they are.

    \b
    Examples:
      echo 'api: {by: user, rate: 100/minute}' | kvctl limit apply - --dry-run
      echo 'api: {by: user, rate: 100/minute}' | kvctl limit apply -
    """
    _POLICIES.apply(settings, file, is_dry=dry_run)


@limit.command("ls", cls=Command, short_help="List the policies.")
@pass_settings
def ls(settings: Settings) -> None:
    """List the policies.

    \b
    Examples:
      kvctl limit ls
    """
    _POLICIES.ls(settings, ("by", "rate", "period", "algorithm", "endpoints"))


@limit.command("get", cls=Command, short_help="Show a policy.")
@click.argument("name")
@pass_settings
def get(settings: Settings, name: str) -> None:
    """Show the policy NAME. Exits 3 if there is none.

    \b
    Examples:
      kvctl limit get api -o json || true
    """
    _POLICIES.get(settings, name)


@limit.command("rm", cls=Command, is_write=True, short_help="Delete a policy.")
@click.argument("name")
@pass_settings
def rm(settings: Settings, name: str) -> None:
    """Delete the policy NAME: nobody is limited by it any more. Exits 3 if there is none.

    \b
    Examples:
      kvctl limit rm api || true
    """
    _POLICIES.rm(settings, name)


@limit.command("check", cls=Command, is_write=True, short_help="Charge a request; exit 4 if it is refused.")
@click.option("--user", metavar="NAME", help="Who asks.")
@click.option("--key", metavar="KEY", help="Its API key.")
@click.option("--ip", metavar="ADDRESS", help="Its address.")
@click.option("--endpoint", metavar="'METHOD /PATH'", help="What it asks for.")
@click.option("--tier", metavar="NAME", help="Its tier, for policies that have rates by tier.")
@click.option(
    "--cost", type=click.IntRange(1), default=1, help="As how many requests it counts.  [default 1]"
)
@pass_settings
def check(settings: Settings, cost: int, **caller: str | None) -> None:
    """Charge a request to all policies that count it, or to none if one refuses. Exits 4 if it is refused.

    \b
    Examples:
      kvctl limit check --user ann
      kvctl limit check --ip 203.0.113.7 --endpoint 'POST /api/x' -o json
    """
    given = {name: value for name, value in caller.items() if value is not None}
    with settings.client() as client:
        verdict = client.fetch("POST", "/v1/limits/check", {**given, "cost": cost}, once=True)
    _show(settings, verdict)
    if not verdict["allowed"]:
        raise Quiet(exit_codes.PRECONDITION_FAILED)


@limit.command("peek", cls=Command, short_help="Show what a subject has left.")
@click.argument("policy")
@click.argument("subject", nargs=-1, required=True)
@pass_settings
def peek(settings: Settings, policy: str, subject: tuple[str, ...]) -> None:
    """Show what SUBJECT has left of POLICY, without a charge. A subject is like user:ann, key:KEY,
    ip:203.0.113.7, endpoint:/api/* or all; several where the policy counts by several. Exits 3 if there is no
    such policy.

    \b
    Examples:
      kvctl limit peek api user:ann || true
    """
    _show(settings, _ask_of(settings, "peek", policy, subject))


@limit.command("reset", cls=Command, is_write=True, short_help="Forget what a subject has spent.")
@click.argument("policy")
@click.argument("subject", nargs=-1, required=True)
@pass_settings
def reset(settings: Settings, policy: str, subject: tuple[str, ...]) -> None:
    """Forget what SUBJECT has spent of POLICY. Subjects are as in peek, and so are exit codes.

    \b
    Examples:
      kvctl limit reset api user:ann || true
    """
    found = _ask_of(settings, "reset", policy, subject)
    output.hint("forgotten" if found["reset"] else "had spent nothing", is_quiet=settings.is_quiet)


def _ask_of(settings: Settings, what: str, policy: str, subject: tuple[str, ...]) -> dict[str, Any]:
    with settings.client() as client:
        try:
            found: dict[str, Any] = client.fetch(
                "POST", f"/v1/limits/{what}", {"policy": policy, "subject": list(subject)}
            )
        except NotFound as error:
            raise _POLICIES.not_found(policy) from error
    return found


def _show(settings: Settings, verdict: dict[str, Any]) -> None:
    if settings.form() != "table":
        output.show(settings.form(), verdict)
        return
    rows = verdict.pop("limits")
    output.facts(verdict)
    if rows:
        output.table(
            ("policy", "limit", "remaining", "reset ms"),
            (
                [output.cell(row.get(name)) for name in ("policy", "limit", "remaining", "reset_ms")]
                for row in rows
            ),
        )
