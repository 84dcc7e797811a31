"""`kvctl node ls`, `add`, `drain` and `rm`."""

import time
from collections.abc import Iterable
from urllib.parse import quote

import click

from kvstore.base.encoding.cluster_status import NodeRow, decode_status, single_nodes
from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.can_stop import can_stop
from kvstore.cli.cluster.responses import as_object, cores_up, rows_of
from kvstore.cli.cluster.vouch import vouch
from kvstore.cli.cluster.zones_first import new_risks, show_plan
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.cli.security.access import new_token
from kvstore.rules.access import tokens

POLL_S = 0.5
STALL_S = 10.0
"""After this long without progress, the command reports that it is still waiting, even if the balancer names
no obstacle."""
REQUEST_S = 15.0
"""Default of --timeout: long enough for the elections that follow the death of the node being removed."""

_NO_OBSTACLE = "`kvctl cluster status` shows the moves, which need leaders and placement.moves_max above 0"
_COLUMNS = (
    "id", "client", "peer", "host", "zone", "weight", "up", "state", "replicas", "leaders", "troubles"
)  # fmt: skip


@click.group(cls=LazyGroup)
def node() -> None:
    """List, add, drain and remove nodes."""


node.add_command(can_stop)
node.add_command(vouch)


@node.command("ls", short_help="List the nodes.")
@click.option("--cores", "by_core", is_flag=True, help="Show a row for each core of a machine.")
def ls(settings: Settings, by_core: bool) -> None:
    """List the nodes with their addresses, hosts and zones, whether they are up, how many replicas they hold
    and shards they lead, and their failing health checks. `kvctl cluster status` has details of those checks.

    \b
    Example:
      kvctl node ls
    """
    found = rows_of(settings.fetch("GET", "/v1/nodes"), "nodes", "/v1/nodes")
    if by_core:
        found = [core for machine in found for core in machine.get("cores") or [machine]]
    columns = list(_COLUMNS)
    if settings.form() == "table":
        rows = decode_status(found, list[NodeRow])
        if any(row.cores for row in rows):
            columns.insert(columns.index("state"), "cores")
        for shown, row in zip(found, rows, strict=True):
            names = dict.fromkeys(trouble.name for trouble in row.troubles)
            shown.update(cores=cores_up(row), troubles=list(names))
    settings.show_rows("nodes", found, columns)


@node.command("add", short_help="Print the command that starts a new node.")
@click.argument("node_id", metavar="NODE")
def add(settings: Settings, node_id: str) -> None:
    """Reserve the id NODE and print the command that starts the node on the new machine. The command
    gives it the cluster's Redis and etcd ports and TLS, and if authentication is on, a single-use join token.
    The node receives its share of the data automatically.

    \b
    Examples:
      kvctl node add n4
      ssh machine4 "$(kvctl node add n4)"
    """
    token, _ = new_token(tokens.JOIN)
    expected = {"id": node_id, "token_sha256": tokens.hash_of(token)}
    added = as_object(settings.fetch("POST", "/v1/nodes", expected), "/v1/nodes")
    if added.pop("needs_token", False):
        added["join"] += f" --token {token}"
    if settings.form() in ("table", "raw"):
        click.echo(output.cell(added.get("join")))
        settings.hint(f"run this on the machine of {node_id}")
        if " --tls " in added["join"]:
            files = f"ca.crt, {node_id}.crt and {node_id}.key"
            settings.hint(f"it needs {files} in certs/ there: kvctl cert node {node_id} --host ITS_IP")
    else:
        settings.show({name: value for name, value in added.items() if value is not None})


@node.command("drain")
@click.argument("node_id", metavar="NODE")
@click.option("--undo", is_flag=True, help="Cancel the drain: NODE receives replicas again.")
@click.option("--no-wait", is_flag=True, help="Do not wait until NODE is empty.")
def drain(settings: Settings, node_id: str, undo: bool, no_wait: bool) -> None:
    """Move all replicas and leaders off NODE. The node stays in the cluster and serves requests, but receives
    no new replicas. The drain continues even if this command is interrupted.

    \b
    Examples:
      kvctl node drain n3
      kvctl node drain --undo n3
    """
    if undo:
        settings.fetch("POST", f"{_path(node_id)}/drain?undo=1")
        settings.hint(f"{node_id} is no longer draining")
        return
    _drain_or_remove(settings, "POST", f"{_path(node_id)}/drain", node_id, no_wait=no_wait)


@node.command("rm")
@click.argument("node_id", metavar="NODE")
@click.option("--dead", is_flag=True, help="NODE is lost for good: replace its replicas.")
@click.option("--no-wait", is_flag=True, help="Do not wait until NODE is removed.")
@click.option("--dry-run", is_flag=True, help="Only show the moves, and the risks that they leave.")
def rm(settings: Settings, node_id: str, dead: bool, no_wait: bool, dry_run: bool) -> None:
    """Drain NODE, then remove it from the cluster. Its process exits, and its id cannot be used again.

    Refused if too few nodes would remain for its replicas, or if a shard would lose its majority. The removal
    continues even if this command is interrupted. With --dead, --timeout limits the whole wait (exit code 6).

    \b
    Examples:
      kvctl node rm n3
      kvctl node rm --dead n3
    """
    if dry_run:
        show_plan(settings, _without(node_id))
        return
    path, wait_s = _path(node_id) + ("?dead=1" if dead else ""), settings.timeout_if_given() if dead else None
    _drain_or_remove(settings, "DELETE", path, node_id, no_wait=no_wait, wait_s=wait_s)


def _path(node_id: str) -> str:
    return f"/v1/nodes/{quote(node_id, safe='')}"


def _without(node_id: str) -> str:
    return f"without={quote(node_id, safe='')}"


def _drain_or_remove(
    settings: Settings, method: str, path: str, node_id: str, *, no_wait: bool, wait_s: float | None = None
) -> None:
    began = advanced_at = time.monotonic()
    is_drained = path.endswith("/drain")
    with settings.client() as client:
        for risk in new_risks(client, _without(node_id)):
            output.warn(f"without {node_id}, {risk}; to cancel: kvctl node drain --undo {node_id}")
        left = as_object(client.fetch(method, path, timeout=settings.timeout(REQUEST_S)), path).get("moves")
        reported = explained = None
        while not no_wait:
            rows = decode_status(
                rows_of(client.fetch("GET", "/v1/nodes"), "nodes", "/v1/nodes"), list[NodeRow]
            )
            # A machine has the same id as its main node. The user means the machine, so search the machines
            # first.
            row = next((each for each in (*rows, *single_nodes(rows)) if each.id == node_id), None)
            left = 0 if row is None else row.replicas
            if row is None or (is_drained and not left):
                break
            if left != reported:
                settings.hint(f"{node_id}: {left} replicas left")
                reported, advanced_at = left, time.monotonic()
            obstacle = _obstacle(rows)
            if wait_s is not None and time.monotonic() - began >= wait_s:
                problem = f"{node_id} has {left} replicas left after {wait_s:g} s: {obstacle or _NO_OBSTACLE}"
                raise Failure(problem, exit_codes.UNAVAILABLE, "the removal continues in the background")
            if not obstacle and time.monotonic() - advanced_at >= STALL_S:
                obstacle = _NO_OBSTACLE
            if obstacle and obstacle != explained:
                settings.tell(f"waiting for {node_id}: {obstacle}")
                explained = obstacle
            time.sleep(POLL_S)
    settings.show_on_request({"node": node_id, "moves": left})
    done = f"{left} replicas of {node_id} have yet to move" if left else f"{node_id} is empty"
    if not no_wait and not is_drained:
        done = f"{node_id} is removed"
    settings.hint(done)


def _obstacle(rows: Iterable[NodeRow]) -> str:
    """Returns the balancer's own description of what blocks it, or ""."""
    troubles = [each for row in rows for each in row.troubles if each.name == "placement"]
    return "; ".join(each.detail for each in troubles)
