"""`kvctl auth`, `user` and `role`: authentication and authorization."""

import secrets
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.arguments import content_of
from kvstore.cli.command import LazyGroup, require_unix, warn_unused
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.errors import (
    Conflict,
    Denied,
    KvError,
    NotApplied,
    NotFound,
    OutcomeUnknown,
    Unauthenticated,
    Unavailable,
)

if TYPE_CHECKING:
    from kvstore.client import Client

FIRST_ADMIN = "admin"

_AUTH_HELP = """Turn authentication on or off. Clients authenticate with a token or a certificate.

\b
Examples:
  kvctl auth enable --observe    only record the requests that would be refused
  kvctl auth status
  kvctl auth enable              require credentials for every request
  kvctl auth disable
"""
_USER_HELP = """Manage users and their tokens.

\b
Examples:
  kvctl role set shop 'read shop/' 'write shop/'
  KVCTL_TOKEN=$(kvctl user add ann --role shop)
  kvctl user token ann           a second token, for rotation without downtime
"""
_ROLE_HELP = """Manage roles. A role is a list of grants:

\b
  read PREFIX, write PREFIX      keys with this prefix; without PREFIX, all but the reserved keys
  lock PREFIX                    locks and elections whose names have this prefix
  queue PREFIX                   queues whose names have this prefix
  cache NAME                     the shared cache of that name
  etcd-read PREFIX               keys of the etcd port with this prefix; without PREFIX, all of them
  etcd-write PREFIX              the same, for puts and deletes
  redis N                        all commands in database N of the Redis port, 0 to 15
  redis-pubsub                   PUBLISH and SUBSCRIBE at the Redis port
  limit, experiment, gateway     use of that feature
  metrics                        /metrics
  backup                         read everything for backups, archives and mirrors
  admin                          everything

\b
Example:
  kvctl role set shop 'read shop/' 'write shop/' 'lock shop/' limit
"""

auth = LazyGroup("auth", help=_AUTH_HELP, no_args_is_help=True)
user = LazyGroup("user", help=_USER_HELP, no_args_is_help=True)
role = LazyGroup("role", help=_ROLE_HELP, no_args_is_help=True)


def new_token(name: str) -> tuple[str, dict[str, str]]:
    """Generates a token for the user. Returns the token, and `{token id: hash}` for the cluster to store."""
    from kvstore.rules.access import tokens
    from kvstore.rules.access.directory import check_name

    check_name(name, "a user")
    token = tokens.make(name, secrets.token_bytes(tokens.TAG_BYTES), secrets.token_bytes(tokens.SECRET_BYTES))
    return token, {tokens.id_of(token) or "": tokens.hash_of(token)}


def print_secret(settings: Settings, secret: str) -> None:
    """Prints the secret alone on stdout, regardless of -o, because scripts capture it."""
    if settings.output in ("json", "jsonl"):
        warn_unused("here: the token is printed as plain text", "output")
    try:
        click.echo(secret)
    except OSError as error:
        output.abandon()
        raise Failure(
            f"stdout: {error.strerror}. The token is not shown again, so keep it: {secret}"
        ) from None


@auth.command(
    "enable",
    is_write=True,
    if_unknown="repeat the command; if it has printed a token, first set KVCTL_TOKEN to that",
    short_help="Turn authentication on.",
)
@click.option("--observe", "is_observed", is_flag=True, help="Only record what would be refused.")
def enable(settings: Settings, is_observed: bool) -> None:
    """Turn authentication on. Without --observe, if no user has the grant `admin`, the user `admin` is
    created and its token is printed alone on stdout. The token is not shown again.

    \b
    Examples:
      kvctl auth enable --observe
      export KVCTL_TOKEN=$(kvctl auth enable)"""
    mode, before = "observe" if is_observed else "on", settings.fetch("GET", "/v1/auth")
    if is_observed or before["admins"]:
        found = settings.fetch("PUT", "/v1/auth", {"mode": mode})
    else:
        found = _enable_with_first_admin(settings)
    settings.hint(f"administrators: {', '.join(found['admins']) or 'none'}")
    _warn_if_stricter(mode, found["mode"])
    if found["mode"] == "observe":
        settings.hint("nothing is refused yet: see kvctl auth status")


def _enable_with_first_admin(settings: Settings) -> Any:
    """Prints the new token, unless it is certain that the cluster has not stored it."""
    from kvstore.cli.processes.child import graceful_termination

    token, hashes = new_token(FIRST_ADMIN)
    body = {"mode": "on", "admin": {"name": FIRST_ADMIN, "tokens": hashes}}
    is_stored: bool | None = None
    with graceful_termination(), settings.client(token=token) as admin:
        try:
            # If the first answer is lost, the retry finds an administrator already, or is refused.
            found = settings.fetch("PUT", "/v1/auth", body)
            is_stored = found["admin_made"] or _is_known(admin, *hashes)
        except (Unauthenticated, Denied, Unavailable, OutcomeUnknown) as error:
            is_stored = _is_known(admin, *hashes)
            if not is_stored:
                if isinstance(error, OutcomeUnknown):
                    is_stored = None  # It may still be applied.
                elif is_stored is None:
                    raise OutcomeUnknown(error.detail, **error.fields) from error
                raise
            found = admin.fetch("GET", "/v1/auth")
        except NotApplied:
            is_stored = False
            raise
        finally:
            if is_stored is not False:
                print_secret(settings, token)
                settings.hint("this token of the user 'admin' is not shown again")
            if is_stored is None:
                output.warn(
                    "authentication may be on: keep the token, and repeat the command with it in KVCTL_TOKEN"
                )
    return found


def _is_known(client: Client, token_id: str) -> bool | None:
    """Whether the cluster has the client's token, or None if it does not say."""
    try:
        return any(token_id in each["tokens"] for each in client.fetch("GET", "/v1/users")["users"])
    except Unauthenticated:
        return False
    except KvError:
        return None


@auth.command("disable", is_write=True, short_help="Turn authentication off.")
def disable(settings: Settings) -> None:
    """Turn authentication off. Users and roles are kept.

    \b
    Example:
      kvctl auth disable
    """
    _warn_if_stricter("off", settings.fetch("PUT", "/v1/auth", {"mode": "off"})["mode"])


def _warn_if_stricter(wanted: str, mode: str) -> None:
    if mode != wanted:
        output.warn(f"this cluster is a standby: its mode stays {mode!r} for as long as that is its source's")


@auth.command("status", short_help="Show the mode and the refused requests.")
def status(settings: Settings) -> None:
    """Show the authentication mode, the administrators, and the requests that were refused (or would have
    been, with --observe) since the mode was set.

    \b
    Example:
      kvctl auth status
    """
    with settings.client() as client:
        found = client.fetch("GET", "/v1/auth")
        refused: list[dict[str, Any]] = []
        silent: list[str] = []
        for node in client.fetch("GET", "/v1/routes")["nodes"]:
            try:
                with settings.client_of(node["client"]) as one:
                    refused += [
                        {"node": node["id"], **row} for row in one.fetch("GET", "/v1/auth")["refused"]
                    ]
            except KvError:
                silent.append(node["id"])
    refused.sort(key=lambda row: -row["count"])
    facts = {"mode": found["mode"], "admins": found["admins"]}
    if settings.form() == "table":
        output.show("table", {**facts, "admins": ", ".join(found["admins"]) or "none"})
        if refused:
            click.echo()
            output.show_rows("table", "refused", refused, ("node", "user", "from", "missing", "count"))
    else:
        settings.show({**facts, "refused": refused})
    if silent:
        output.warn(f"no answer from {', '.join(silent)}: their refusals are not listed")


@auth.command("reset", short_help="Regain administrator access through a stopped node.")
@click.option(
    "--data",
    "directory",
    required=True,
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False),
    help="Data directory of a stopped node.",
)
@click.option("--user", "name", default=FIRST_ADMIN, show_default=True, help="Name of the administrator.")
def reset(settings: Settings, directory: str, name: str) -> None:
    """Create an administrator when no working token is left. The node adds the user to the cluster at its
    next start. The token is printed alone on stdout, and is not shown again.

    \b
    Example:
      kvctl auth reset --data /var/lib/kvstore/n1
    """
    require_unix("kvctl auth reset")
    from kvstore.cli.stopped_node import open_data_directory
    from kvstore.node.meta.admin_reset import NewAdmin, leave

    token, hashes = new_token(name)
    with open_data_directory(directory) as (files, _):
        leave(files, directory, NewAdmin(name, hashes))
    print_secret(settings, token)
    settings.hint(f"start the node: then {name!r} is an administrator")


@user.command("add", is_write=True, short_help="Create a user and print its token.")
@click.argument("name")
@click.option("--role", "roles", multiple=True, metavar="ROLE", help="A role of the user; may be repeated.")
def add(settings: Settings, name: str, roles: tuple[str, ...]) -> None:
    """Create the user NAME and print a token. The token is not shown again: the cluster stores only its hash.
    If the user exists with the same roles, it gets an additional token. With other roles, this exits 7.

    \b
    Example:
      export KVCTL_TOKEN=$(kvctl user add ann --role shop)
    """
    token, hashes = new_token(name)
    with settings.client() as client:
        made = _add(client, name, roles, hashes)
    _print_token(settings, token, hashes)
    if made.get("certificates") == []:
        settings.tell(f"{name} accepts no certificate until you run: kvctl user admit {name} FILE")


def _add(client: Client, name: str, roles: tuple[str, ...], hashes: dict[str, str]) -> Any:
    """Create the user, or add the tokens to one that has these roles. No user's roles are ever replaced."""
    from kvstore.client import api_calls

    path = _path("users", name)
    try:
        found = client.fetch("GET", path)
    except NotFound:
        put = api_calls.fetch("PUT", path, {"roles": list(roles), "tokens": hashes})
        with suppress(Conflict):
            return client._driver.call(put._replace(headers=(*put.headers, ("If-None-Match", "*"))), None)
        found = client.fetch("GET", path)
    if set(found["roles"]) != set(roles):
        raise Failure(
            f"the user {name} exists with other roles ({', '.join(found['roles']) or 'none'}): choose "
            "another name, or run `kvctl user set` to change the roles of all its tokens, or `kvctl user "
            "token` for a new token",
            exit_codes.CHECK_FAILED,
        )
    return client.fetch("POST", path, {"tokens": hashes})


@user.command("set", is_write=True, short_help="Replace the roles of a user.")
@click.argument("name")
@click.option("--role", "roles", multiple=True, metavar="ROLE", help="A role of the user; may be repeated.")
def user_set(settings: Settings, name: str, roles: tuple[str, ...]) -> None:
    """Replace the roles of the user NAME. Its tokens and certificates get the new rights.

    \b
    Example:
      kvctl user set ann --role shop
    """
    with settings.client() as client:
        _found(client, "GET", _path("users", name))
        client.fetch("PUT", _path("users", name), {"roles": list(roles)})


@user.command("admit", is_write=True, short_help="Name the only certificates that a user accepts.")
@click.argument("name")
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
def admit(settings: Settings, name: str, files: tuple[str, ...]) -> None:
    """Let the user NAME accept the client certificates in these files, and no others. A name that was removed
    and added again needs this, so that the certificates of its earlier holder stay refused.

    \b
    Example:
      kvctl user admit ann certs/ann.crt
    """
    from kvstore.cli.security.authority import identify

    fingerprints = []
    for file in files:
        try:
            common_name, fingerprint = identify(content_of(file))
        except ValueError:
            raise Failure(f"{file} has no certificate in PEM format", exit_codes.USAGE) from None
        if common_name != name:
            raise Failure(f"{file} is for {common_name!r}, and not for {name}", exit_codes.USAGE)
        fingerprints.append(fingerprint)
    with settings.client() as client:
        _found(client, "PUT", f"{_path('users', name)}/certificates", {"certificates": fingerprints})


@user.command("token", is_write=True, short_help="Add or remove a token of a user.")
@click.argument("name")
@click.option("--rm", "removed", metavar="ID", help="Remove the token with this id: see kvctl user ls.")
def token(settings: Settings, name: str, removed: str | None) -> None:
    """Create and print an additional token for the user NAME, or remove a token.

    \b
    Examples:
      kvctl user token ann
      kvctl user token ann --rm ann.5e884898
    """
    with settings.client() as client:
        if removed is not None:
            _found(client, "DELETE", f"{_path('users', name)}?token={quote(removed, safe='')}")
            return
        secret, hashes = new_token(name)
        _found(client, "POST", _path("users", name), {"tokens": hashes})
    _print_token(settings, secret, hashes)


@user.command("ls", short_help="List the users.")
def user_ls(settings: Settings) -> None:
    """List the users, their roles and the ids of their tokens with the times when they were made, the oldest
    first. CERTIFICATES is `any`, unless the user accepts only those of `kvctl user admit`.

    \b
    Example:
      kvctl user ls
    """
    rows = settings.fetch("GET", "/v1/users")["users"]
    if settings.form() == "table":
        rows = [row | {"created": [_created(row, each) for each in row["tokens"]]} for row in rows]
        rows = [row | {"certificates": _accepted(row.get("certificates"))} for row in rows]
        settings.show_rows("users", rows, ("user", "roles", "tokens", "created", "certificates"))
    else:
        settings.show_rows("users", rows, ("user", "roles", "tokens"))


def _accepted(certificates: list[str] | None) -> str:
    return "any" if certificates is None else f"{len(certificates)} admitted"


def _created(row: dict[str, Any], token_id: str) -> str:
    time_ms = row.get("created_ms", {}).get(token_id)
    return (
        "unknown" if time_ms is None else f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
    )


@user.command("rm", is_write=True, short_help="Remove a user and its tokens.")
@click.argument("name")
def user_rm(settings: Settings, name: str) -> None:
    """Remove the user NAME. All nodes reject its tokens and certificates within a second, and end its
    waiting requests. Names what stays: roles that no other user has, and tokens that NAME has made for
    others. The last administrator cannot be removed.

    \b
    Example:
      kvctl user rm ann
    """
    with settings.client() as client:
        _found(client, "GET", _path("users", name))
        # Read first, because the caller may be removing itself.
        users, roles = (client.fetch("GET", f"/v1/{kind}")[kind] for kind in ("users", "roles"))
        client.fetch("DELETE", _path("users", name))
    for sentence in _left_behind(name, users, roles):
        output.warn(sentence)


def _left_behind(name: str, users: list[dict[str, Any]], roles: list[dict[str, Any]]) -> Iterator[str]:
    held = [each for each in roles if name in each["users"]]
    for each in held:
        if each["users"] == [name]:
            left, grants = each["role"], ", ".join(each["grants"]) or "no grants"
            yield f"the role {left} ({grants:.200}) stays, and has no user: kvctl role rm {left}"
    others = (each for each in users if each["user"] != name)
    makers = {token: each.get("makers", {}).get(token) for each in others for token in each["tokens"]}
    if made := [token for token, maker in makers.items() if maker == name]:
        yield f"{name} has made these tokens, which stay valid: {', '.join(made)}. See kvctl user token --rm"
    unknown = [token for token, maker in makers.items() if maker is None]
    if unknown and any("admin" in each["grants"] for each in held):
        yield f"{name} may have made these tokens, whose maker is not recorded: {', '.join(unknown)}"


@role.command("set", is_write=True, short_help="Create or replace a role.")
@click.argument("name")
@click.argument("grants", nargs=-1, metavar="GRANT...")
def role_set(settings: Settings, name: str, grants: tuple[str, ...]) -> None:
    """Create the role NAME with these grants, or replace all of its grants.

    \b
    Example:
      kvctl role set shop 'read shop/' 'write shop/'
    """
    settings.fetch("PUT", _path("roles", name), {"grants": list(grants)})


@role.command("ls", short_help="List the roles.")
def role_ls(settings: Settings) -> None:
    """List the roles.

    \b
    Example:
      kvctl role ls
    """
    rows = settings.fetch("GET", "/v1/roles")["roles"]
    settings.show_rows("roles", rows, ("role", "grants", "users"))


@role.command("rm", is_write=True, short_help="Remove a role that no user has.")
@click.argument("name")
def role_rm(settings: Settings, name: str) -> None:
    """Remove the role NAME.

    \b
    Example:
      kvctl role rm shop
    """
    with settings.client() as client:
        _found(client, "GET", _path("roles", name))
        client.fetch("DELETE", _path("roles", name))


def _path(kind: str, name: str) -> str:
    return f"/v1/{kind}/{quote(name, safe='')}"


def _found(client: Client, method: str, path: str, body: Any = None) -> Any:
    """Like `client.fetch`, but a missing user or role exits with code 3, as a missing key does."""
    try:
        return client.fetch(method, path, body)
    except NotFound as error:
        raise Failure(error.detail, exit_codes.NOT_FOUND) from error


def _print_token(settings: Settings, secret: str, hashes: dict[str, str]) -> None:
    print_secret(settings, secret)
    settings.hint(f"token {', '.join(hashes)}: it is not shown again")
