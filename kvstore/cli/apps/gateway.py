"""gateway token create, ls, revoke, import."""

from __future__ import annotations

import json
import secrets
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command, LazyGroup, pass_settings
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.keys.kv import value_of
from kvstore.cli.security.access import print_secret
from kvstore.errors import InvalidArgument

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.gateway.tokens import Record

SECRET_PREFIX = "kvg_"
"""By which programs that look for secrets in files can tell them."""
TOKENS_LEVEL = 1
"""The feature level from which on the keys of tokens are no users' keys."""
EXPIRES_MS_MAX = 100 * 365 * 86_400_000

gateway = LazyGroup("gateway", short_help="The API gateway: its tokens.", no_args_is_help=True)

_HELP = """Tokens that the API gateway lets through.

\b
Examples:
  kvctl gateway token create --routes '/api/v1/users/*' --rate 100/minute --expires 90d
  kvctl gateway token ls
"""

token = LazyGroup("token", help=_HELP, short_help="Make, list and revoke tokens.", no_args_is_help=True)
gateway.add_command(token)


@token.command("create", cls=Command, is_write=True, short_help="Make a token and print its secret.")
@click.option(
    "--routes", multiple=True, metavar="PATTERN", help="What it is for; may be repeated.  [default /*]"
)
@click.option("--rate", metavar="N/PERIOD", help="How many requests pass, over all gateways.  [default: any]")
@click.option(
    "--expires", metavar="DURATION", help="How long it is good, like 12h or 90d.  [default: always]"
)
@pass_settings
def create(settings: Settings, routes: tuple[str, ...], rate: str | None, expires: str | None) -> None:
    """Make a token and print its secret, this once: the store keeps only a hash.

    \b
    Examples:
      kvctl gateway token create --routes 'GET /api/*' --rate 100/minute --expires 90d
      TOKEN=$(kvctl gateway token create)
    """
    with settings.client() as client:
        secret, record = new_token(client, routes or ("/*",), rate, expires)
    print_secret(settings, secret)
    output.hint(f"token {record.id}: its secret is not shown again", is_quiet=settings.is_quiet)


def new_token(
    client: Client, routes: Sequence[str], rate: str | None, expires: str | None
) -> tuple[str, Record]:
    """Write a token to the store; the secret is nowhere else. Raises as commands do."""
    secret = SECRET_PREFIX + secrets.token_urlsafe(32)
    count, _, period = (rate or "").partition("/")
    if rate is not None and not (_is_number(count.strip()) and period.strip()):
        raise click.UsageError(f"--rate must be like 100/minute or 5/10s, got {rate!r:.80}")
    record = _new_record(
        {
            "api_key": secret,
            "rate_limit": int(count) if count else None,
            "period": period.strip() or None,
            "expires_at": None if expires is None else _end(expires),
            "allowed_routes": list(routes),
        }
    )
    _write(client, [record])
    return secret, record


@token.command("ls", cls=Command, short_help="List the tokens.")
@pass_settings
def ls(settings: Settings) -> None:
    """List the tokens. `-o json` has what `import` takes.

    \b
    Example:
      kvctl gateway token ls -o json > tokens.json
    """
    from kvstore.gateway.tokens import ID_CHARS, PREFIX

    with settings.client() as client:
        rows = [
            {"id": item.key.decode(errors="replace")[len(PREFIX) :][:ID_CHARS], **_fields(item.value)}
            for item in client.scan(prefix=PREFIX)
        ]
    columns = ("id", "rate_limit", "period", "expires_at", "allowed_routes")
    output.show_rows(settings.form(), "tokens", rows, columns)


@token.command("revoke", cls=Command, is_write=True, short_help="End a token.")
@click.argument("id")
@pass_settings
def revoke(settings: Settings, id: str) -> None:
    """End the token ID: gateways refuse it within a second. Exits 3 if there is none.

    \b
    Example:
      kvctl gateway token revoke 5e884898da280471 || true
    """
    from kvstore.gateway.tokens import ID_CHARS, PREFIX

    if len(id) < ID_CHARS or not id.isalnum():
        raise click.UsageError(f"ID must have {ID_CHARS} letters and digits: see kvctl gateway token ls")
    with settings.client() as client:
        found = [item.key for item in client.scan(prefix=PREFIX + id, keys_only=True)]
        if sum(client.delete(key).deleted for key in found) == 0:
            raise Failure(f"token not found: {id}", exit_codes.NOT_FOUND)


@token.command("import", cls=Command, is_write=True, short_help="Write tokens from a JSON file.")
@click.argument("file")
@pass_settings
def import_(settings: Settings, file: str) -> None:
    """Write the tokens of FILE (- is stdin): JSON, a list of records. `api_key` is a hash, or the key in
    clear, of which only the hash is stored. A record takes the place of one with the same key.

    \b
    Example:
      kvctl gateway token ls -o json | kvctl gateway token import -
    """
    try:
        found = json.loads(value_of(file if file == "-" else f"@{file}"), object_pairs_hook=_object)
    except (ValueError, RecursionError) as error:
        raise Failure(
            f"{file}: expected JSON, a list of tokens: {_mistake(error)}", exit_codes.USAGE
        ) from None
    records = _records(found, file)
    with settings.client() as client:
        _write(client, records)
    output.hint(f"{len(records)} tokens written", is_quiet=settings.is_quiet)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Refuses a repeated field, of which `json` would silently take the last."""
    for name, count in Counter(name for name, _ in pairs).items():
        if count > 1:
            raise ValueError(f"the field {name!r:.80} is given twice")
    return dict(pairs)


def _mistake(error: Exception) -> str:
    """Where and what it is. The text around it is not shown, because it may be a key."""
    if isinstance(error, json.JSONDecodeError):
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    if isinstance(error, UnicodeDecodeError):
        line = error.object.count(b"\n", 0, error.start) + 1
        return f"line {line} is not UTF-8"
    return "it is nested too deeply" if isinstance(error, RecursionError) else str(error)


def _records(found: Any, file: str) -> list[Record]:
    if isinstance(found, Mapping):
        found = found.get("tokens", [found])
    if not isinstance(found, list):
        raise Failure(f"{file}: expected a list of tokens", exit_codes.USAGE)
    try:
        return [
            _new_record(
                {name: value for name, value in each.items() if name != "id"}
                if isinstance(each, Mapping)
                else each,
                f"tokens[{number}].",
            )
            for number, each in enumerate(found)
        ]
    except InvalidArgument as error:
        raise Failure(f"{file}: {error.detail}", exit_codes.USAGE) from error


def _new_record(document: Any, at: str = "") -> Record:
    """Unlike a stored token, a new one may have no route that cannot match. Raises: InvalidArgument."""
    from kvstore.gateway.steps.paths import flaw_of
    from kvstore.gateway.tokens import parse_record
    from kvstore.patterns import Pattern

    record = parse_record(document, at)
    for route in record.allowed_routes:
        if flaw := flaw_of(Pattern(route)):
            raise InvalidArgument(f"{at}allowed_routes: {flaw}")
    return record


def _write(client: Client, records: Iterable[Record]) -> None:
    import msgspec

    level = client.fetch("GET", "/v1/cluster").get("feature_level", 0)
    if level < TOKENS_LEVEL:
        raise Failure(
            f"tokens need a later feature level than the cluster's, {level}",
            next_step="once all nodes are renewed: kvctl cluster upgrade",
        )
    for record in records:
        client.put(record.key, msgspec.json.encode(record), content_type="application/json")


def _fields(value: bytes) -> dict[str, Any]:
    """Of a record, also of one that somebody else wrote."""
    try:
        found = json.loads(value)
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}


def _is_number(text: str) -> bool:
    return text.isdecimal() and len(text) < 20


def _end(expires: str) -> str:
    from kvstore.units import duration_ms

    # The API knows no days.
    days = expires.removesuffix("d")
    text = f"{int(days) * 24}h" if expires.endswith("d") and _is_number(days) else expires
    end_s = time.time() + duration_ms(text, "--expires", 1000, EXPIRES_MS_MAX) / 1000  # noqa: TID251
    return datetime.fromtimestamp(end_s, UTC).isoformat(timespec="seconds")
