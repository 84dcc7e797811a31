"""auth, user and role: who may do what."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command, LazyGroup, pass_settings, warn_unused
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.errors import KvError, NotFound

if TYPE_CHECKING:
    from kvstore.client import Client

FIRST_ADMIN = "admin"

_AUTH_HELP = """Whether requests need a name: a token, or a certificate.

\b
Examples:
  kvctl auth enable --observe    refuse nothing yet, and see who would be refused
  kvctl auth status
  kvctl auth enable              from here on every request needs a name
  kvctl auth disable
"""
_USER_HELP = """Users and their tokens.

\b
Examples:
  kvctl role set shop 'read shop/' 'write shop/'
  KVCTL_TOKEN=$(kvctl user add ann --role shop)
  kvctl user token ann           a second token, to replace the first without a gap
"""
_ROLE_HELP = """Roles: lists of grants.

\b
  read PREFIX, write PREFIX      keys that begin so; without PREFIX all but the cluster's own
  lock PREFIX                    locks and elections whose names begin so
  cache NAME                     the shared cache of that name
  limit, experiment, gateway     use of that feature
  metrics                        /metrics
  admin                          everything

\b
Example:
  kvctl role set shop 'read shop/' 'write shop/' 'lock shop/' limit
"""

auth = LazyGroup("auth", help=_AUTH_HELP, short_help="Whether requests need a name.", no_args_is_help=True)
user = LazyGroup("user", help=_USER_HELP, short_help="Users and their tokens.", no_args_is_help=True)
role = LazyGroup("role", help=_ROLE_HELP, short_help="Roles: what their users may do.", no_args_is_help=True)


def new_token(name: str) -> tuple[str, dict[str, str]]:
    """A token of the user, and what the cluster is told of it."""
    from kvstore.access import tokens
    from kvstore.access.directory import check_name

    check_name(name, "a user")
    token = tokens.make(name, secrets.token_bytes(tokens.TAG_BYTES), secrets.token_bytes(tokens.SECRET_BYTES))
    return token, {tokens.id_of(token) or "": tokens.hash_of(token)}


def print_secret(settings: Settings, secret: str) -> None:
    """Alone on stdout in every form, because scripts capture it."""
    if settings.output in ("json", "jsonl"):
        warn_unused("here: the token is printed as plain text", "output")
    click.echo(secret)


# ---- auth ----------------------------------------------------------------------------------------


@auth.command("enable", cls=Command, is_write=True, short_help="Have every request need a name.")
@click.option("--observe", "is_observed", is_flag=True, help="Refuse nothing; see who would be refused.")
@pass_settings
def enable(settings: Settings, is_observed: bool) -> None:
    """Have every request need a name. If nobody holds the grant `admin`, the user `admin` is made, and its
    token is printed, this once, alone on stdout.

    \b
    Examples:
      kvctl auth enable --observe
      export KVCTL_TOKEN=$(kvctl auth enable)
    """
    body: dict[str, Any] = {"mode": "observe" if is_observed else "on"}
    with settings.client() as client:
        token = None
        if not is_observed and not client.fetch("GET", "/v1/auth")["admins"]:
            token, hashes = new_token(FIRST_ADMIN)
            body["admin"] = {"name": FIRST_ADMIN, "tokens": hashes}
        found = client.fetch("PUT", "/v1/auth", body)
    if token is not None and found["admin_made"]:
        print_secret(settings, token)
        output.hint("the token of the user 'admin': it is not shown again", is_quiet=settings.is_quiet)
    output.hint(f"administrators: {', '.join(found['admins']) or 'none'}", is_quiet=settings.is_quiet)
    if is_observed:
        output.hint("nothing is refused yet: see kvctl auth status", is_quiet=settings.is_quiet)


@auth.command("disable", cls=Command, is_write=True, short_help="Have requests need no name any more.")
@pass_settings
def disable(settings: Settings) -> None:
    """Have requests need no name any more. Users and roles stay.

    \b
    Example:
      kvctl auth disable
    """
    with settings.client() as client:
        client.fetch("PUT", "/v1/auth", {"mode": "off"})


@auth.command("status", cls=Command, short_help="Show the mode, and who was or would be refused.")
@pass_settings
def status(settings: Settings) -> None:
    """Show whether requests need a name, who may change that, and who was refused what since that was
    decided, or would have been.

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
        output.show(settings.form(), {**facts, "refused": refused})
    if silent:
        output.warn(f"no answer from {', '.join(silent)}: their refusals are not listed")


@auth.command("reset", cls=Command, short_help="Enter a new administrator on a stopped node's machine.")
@click.option(
    "--data",
    "directory",
    required=True,
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False),
    help="Data directory of a node that is stopped.",
)
@click.option("--user", "name", default=FIRST_ADMIN, show_default=True, help="Whom to make an administrator.")
@pass_settings
def reset(settings: Settings, directory: str, name: str) -> None:
    """Enter a new administrator, where no token works any more. The node enters it in the cluster at its next
    start. The token is printed, this once, alone on stdout.

    \b
    Example:
      kvctl auth reset --data /var/lib/kvstore/n1
    """
    from kvstore.cli.cluster.quarantine import held_by_its_owner
    from kvstore.files import OsFiles
    from kvstore.node.meta.admin_reset import NewAdmin, leave
    from kvstore.node.repair.verdicts import stopped_node

    token, hashes = new_token(name)
    files = OsFiles()
    with held_by_its_owner(directory), stopped_node(files, directory):
        leave(files, directory, NewAdmin(name, hashes))
    print_secret(settings, token)
    output.hint(f"start the node: then {name!r} is an administrator", is_quiet=settings.is_quiet)


# ---- users ---------------------------------------------------------------------------------------


@user.command("add", cls=Command, is_write=True, short_help="Make a user, and print its token.")
@click.argument("name")
@click.option("--role", "roles", multiple=True, metavar="ROLE", help="What it may do; may be repeated.")
@pass_settings
def add(settings: Settings, name: str, roles: tuple[str, ...]) -> None:
    """Make the user NAME and print a token, this once: the cluster keeps only a hash. A user that is there
    gets these roles in the place of its own, and a further token.

    \b
    Example:
      export KVCTL_TOKEN=$(kvctl user add ann --role shop)
    """
    token, hashes = new_token(name)
    with settings.client() as client:
        client.fetch("PUT", _path("users", name), {"roles": list(roles), "tokens": hashes})
    _print_token(settings, token, hashes)


@user.command("token", cls=Command, is_write=True, short_help="Make a further token, or remove one.")
@click.argument("name")
@click.option("--rm", "removed", metavar="ID", help="Remove this one: see kvctl user ls.")
@pass_settings
def token(settings: Settings, name: str, removed: str | None) -> None:
    """Print a further token of the user NAME, or remove one.

    \b
    Examples:
      kvctl user token ann
      kvctl user token ann --rm ann.5e884898
    """
    with settings.client() as client:
        if removed is not None:
            _found(client, "DELETE", f"{_path('users', name)}?token={quote(removed, safe='')}")
            return
        made, hashes = new_token(name)
        _found(client, "POST", _path("users", name), {"tokens": hashes})
    _print_token(settings, made, hashes)


@user.command("ls", cls=Command, short_help="List the users.")
@pass_settings
def user_ls(settings: Settings) -> None:
    """List the users, their roles and the ids of their tokens.

    \b
    Example:
      kvctl user ls
    """
    with settings.client() as client:
        rows = client.fetch("GET", "/v1/users")["users"]
    output.show_rows(settings.form(), "users", rows, ("user", "roles", "tokens"))


@user.command("rm", cls=Command, is_write=True, short_help="Remove a user and its tokens.")
@click.argument("name")
@pass_settings
def user_rm(settings: Settings, name: str) -> None:
    """Remove the user NAME: within a second no node takes its tokens. The last administrator stays.

    \b
    Example:
      kvctl user rm ann
    """
    with settings.client() as client:
        _found(client, "GET", _path("users", name))
        client.fetch("DELETE", _path("users", name))


# ---- roles ---------------------------------------------------------------------------------------


@role.command("set", cls=Command, is_write=True, short_help="Write a role.")
@click.argument("name")
@click.argument("grants", nargs=-1, metavar="GRANT...")
@pass_settings
def role_set(settings: Settings, name: str, grants: tuple[str, ...]) -> None:
    """Give the role NAME these grants in the place of all that it had.

    \b
    Example:
      kvctl role set shop 'read shop/' 'write shop/'
    """
    with settings.client() as client:
        client.fetch("PUT", _path("roles", name), {"grants": list(grants)})


@role.command("ls", cls=Command, short_help="List the roles.")
@pass_settings
def role_ls(settings: Settings) -> None:
    """List the roles.

    \b
    Example:
      kvctl role ls
    """
    with settings.client() as client:
        rows = client.fetch("GET", "/v1/roles")["roles"]
    output.show_rows(settings.form(), "roles", rows, ("role", "grants", "users"))


@role.command("rm", cls=Command, is_write=True, short_help="Remove a role that nobody holds.")
@click.argument("name")
@pass_settings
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
    """Like a key that is not there, a name has an exit code of its own."""
    try:
        return client.fetch(method, path, body)
    except NotFound as error:
        raise Failure(error.detail, exit_codes.NOT_FOUND) from error


def _print_token(settings: Settings, made: str, hashes: dict[str, str]) -> None:
    print_secret(settings, made)
    output.hint(f"token {', '.join(hashes)}: it is not shown again", is_quiet=settings.is_quiet)
