"""node ls, add, drain, rm."""

from __future__ import annotations

import time
from urllib.parse import quote

import click

from kvstore.access import tokens
from kvstore.cli import output
from kvstore.cli.cluster.responses import as_object, rows_of, troubles_of
from kvstore.cli.command import LazyGroup, pass_settings
from kvstore.cli.global_settings import Settings
from kvstore.cli.security.access import new_token

POLL_S = 0.5
REQUEST_S = 15.0
"""Of --timeout: a node that has only just died is given up after the elections."""

_COLUMNS = (
    "id", "client", "peer", "host", "zone", "weight", "up", "state", "replicas", "leaders", "troubles"
)  # fmt: skip


@click.group(cls=LazyGroup, short_help="The nodes.")
def node() -> None:
    """Look at the nodes, add some, and take some away."""


@node.command("ls")
@pass_settings
def ls(settings: Settings) -> None:
    """List the nodes with their addresses, hosts and zones, whether they answer, how many replicas they hold
    and shards they lead, and the checks of their health that fail or warn.
    Cluster status tells more of these.

    \b
    Example:
      kvctl node ls
    """
    with settings.client() as client:
        found = rows_of(client.fetch("GET", "/v1/nodes"), "nodes", "/v1/nodes")
    if settings.form() == "table":
        found = [
            {**each, "troubles": [trouble.get("name") for trouble in troubles_of(each)]} for each in found
        ]
    output.show_rows(settings.form(), "nodes", found, _COLUMNS)


@node.command("add")
@click.argument("node_id", metavar="NODE")
@pass_settings
def add(settings: Settings, node_id: str) -> None:
    """Reserve the id NODE and print the command that starts the node, for the new machine. It gets its share
    of the data by itself. Where requests need a name, the command has a token that lets this one node join,
    once. Elsewhere it works without this step too.

    \b
    Examples:
      kvctl node add n4
      ssh machine4 "$(kvctl node add n4)"
    """
    token, _ = new_token(tokens.JOIN)
    expected = {"id": node_id, "token_sha256": tokens.hash_of(token)}
    with settings.client() as client:
        added = as_object(client.fetch("POST", "/v1/nodes", expected), "/v1/nodes")
    if added.pop("needs_token", False):
        added["join"] += f" --token {token}"
    if settings.form() in ("table", "raw"):
        click.echo(output.cell(added.get("join")))
        output.hint(f"run this on the machine of {node_id}", is_quiet=settings.is_quiet)
    else:
        output.show(settings.form(), {name: value for name, value in added.items() if value is not None})


@node.command("drain")
@click.argument("node_id", metavar="NODE")
@click.option("--undo", is_flag=True, help="Take it back: NODE stays and gets its share again.")
@click.option("--no-wait", is_flag=True, help="Do not wait until it is empty.")
@pass_settings
def drain(settings: Settings, node_id: str, undo: bool, no_wait: bool) -> None:
    """Move all replicas and leaders off NODE. It stays in the cluster and answers requests, but gets nothing
    new. This goes on by itself, also when the command is interrupted.

    \b
    Examples:
      kvctl node drain n3
      kvctl node drain --undo n3
    """
    if undo:
        with settings.client() as client:
            client.fetch("POST", f"{_path(node_id)}/drain?undo=1")
        output.hint(f"{node_id} stays", is_quiet=settings.is_quiet)
        return
    _send_away(settings, "POST", f"{_path(node_id)}/drain", node_id, no_wait=no_wait)


@node.command("rm")
@click.argument("node_id", metavar="NODE")
@click.option("--dead", is_flag=True, help="It is gone for good: replace what it held.")
@click.option("--no-wait", is_flag=True, help="Do not wait until it is removed.")
@pass_settings
def rm(settings: Settings, node_id: str, dead: bool, no_wait: bool) -> None:
    """Empty NODE, then remove it from the cluster: its process stops by itself. Its id never comes back.

    Refused while the others are too few to take its replicas, or if a shard would lose its majority. This
    goes on by itself, also when the command is interrupted.

    \b
    Examples:
      kvctl node rm n3
      kvctl node rm --dead n3
    """
    _send_away(settings, "DELETE", _path(node_id) + ("?dead=1" if dead else ""), node_id, no_wait=no_wait)


def _path(node_id: str) -> str:
    return f"/v1/nodes/{quote(node_id, safe='')}"


def _send_away(settings: Settings, method: str, path: str, node_id: str, *, no_wait: bool) -> None:
    is_drained = path.endswith("/drain")
    with settings.client() as client:
        left = as_object(client.fetch(method, path, timeout=settings.timeout(REQUEST_S)), path).get("moves")
        told = None
        while not no_wait:
            rows = rows_of(client.fetch("GET", "/v1/nodes"), "nodes", "/v1/nodes")
            row = next((each for each in rows if each.get("id") == node_id), None)
            left = 0 if row is None else row.get("replicas")
            if row is None or (is_drained and not left):
                break
            if left != told:
                output.hint(f"{node_id}: {left} replicas left", is_quiet=settings.is_quiet)
                told = left
            time.sleep(POLL_S)
    if settings.output is not None:
        output.show(settings.form(), {"node": node_id, "moves": left})
    done = f"{left} replicas of {node_id} are still to go" if left else f"{node_id} is empty"
    if not no_wait and not is_drained:
        done = f"{node_id} is removed"
    output.hint(done, is_quiet=settings.is_quiet)
