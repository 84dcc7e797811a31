"""`kvctl limit apply`, `ls`, `get`, `rm`, `check`, `peek` and `reset`."""

from collections.abc import Mapping
from typing import Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.apps.document_commands import Document, Documents
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Quiet
from kvstore.cli.global_settings import Settings
from kvstore.errors import NotFound

_HELP = """Manage rate limit policies, and check requests against them.

\b
Examples:
  kvctl limit apply limits.yaml --dry-run      show what would change
  kvctl limit apply limits.yaml                in force on all nodes within a second
  kvctl limit check --user ann && echo served  charge one request
  kvctl limit peek api-minute user:ann         show the remaining quota
  kvctl limit reset api-minute user:ann        reset the usage
"""

limit = LazyGroup("limit", help=_HELP, no_args_is_help=True)


def _parse(tree: Any) -> Mapping[str, Document]:
    from kvstore.rules.limits.policy import document_of, parse_policies

    return {name: document_of(policy) for name, policy in parse_policies(tree).items()}


_MAY_BE_EMPTY = ("period", "algorithm", "burst", "rates", "on_outage", "prefetch", "shadow")
_POLICIES = Documents("/v1/limits/policies", "policy", "policies", _parse, may_be_empty=_MAY_BE_EMPTY)
_POLICIES.add_commands(
    limit, ("by", "rate", "period", "algorithm", "endpoints"), "api: {by: user, rate: 100/minute}"
)


@limit.command("check", is_write=True, short_help="Charge a request; exit 4 if it is refused.")
@click.option("--user", metavar="NAME", help="The request's user.")
@click.option("--key", metavar="KEY", help="The request's API key.")
@click.option("--ip", metavar="ADDRESS", help="The client's IP address.")
@click.option("--endpoint", metavar="'METHOD /PATH'", help="The request's method and path.")
@click.option("--tier", metavar="NAME", help="The caller's tier, for policies with rates by tier.")
@click.option("--cost", type=click.IntRange(1), default=1, help="Count as this many requests.  [default 1]")
def check(settings: Settings, cost: int, **caller: str | None) -> None:
    """Charge a request to all policies that match it, or to none if one refuses. Exits 4 if it is refused.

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


@limit.command("peek", short_help="Show a subject's remaining quota.")
@click.argument("policy")
@click.argument("subject", nargs=-1, required=True)
def peek(settings: Settings, policy: str, subject: tuple[str, ...]) -> None:
    """Show the remaining quota of SUBJECT under POLICY, without charging it. A subject is like user:ann,
    key:KEY, ip:203.0.113.7, endpoint:/api/* or all; give several if the policy counts by several. Exits 3 if
    the policy does not exist.

    \b
    Examples:
      kvctl limit peek api user:ann || true
    """
    _show(settings, _subject_request(settings, "peek", policy, subject))


@limit.command("reset", is_write=True, short_help="Reset a subject's usage.")
@click.argument("policy")
@click.argument("subject", nargs=-1, required=True)
def reset(settings: Settings, policy: str, subject: tuple[str, ...]) -> None:
    """Reset the usage of SUBJECT under POLICY. Subjects and exit codes are as in `kvctl limit peek`.

    \b
    Examples:
      kvctl limit reset api user:ann || true
    """
    found = _subject_request(settings, "reset", policy, subject)
    settings.hint("usage reset" if found["reset"] else "there was no usage to reset")


def _subject_request(settings: Settings, action: str, policy: str, subject: tuple[str, ...]) -> Any:
    try:
        return settings.fetch("POST", f"/v1/limits/{action}", {"policy": policy, "subject": list(subject)})
    except NotFound as error:
        raise _POLICIES.not_found(policy) from error


def _show(settings: Settings, verdict: dict[str, Any]) -> None:
    if settings.form() != "table":
        settings.show(verdict)
        return
    rows = verdict.pop("limits")
    for each in verdict.pop("shadow", ()):
        opinion = f"would allow, {each['remaining']} remaining" if each["allowed"] else "would refuse"
        verdict[f"shadow {each['policy']}"] = opinion
    output.facts(verdict)
    if rows:
        columns = ("policy", "limit", "remaining", "reset_ms")
        output.table([name.replace("_", " ") for name in columns], ([*map(row.get, columns)] for row in rows))
