"""`kvctl shard ls`, `move`, `transfer` and `rebuild`."""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

import click

from kvstore.base.encoding.cluster_status import ShardRow, decode_status
from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.responses import as_object, moves_text, replicas_text, rows_of
from kvstore.cli.cluster.zones_first import new_risks, show_plan
from kvstore.cli.command import LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings

if TYPE_CHECKING:
    from kvstore.client import Client

TRANSFER_POLL_S = 0.05
POLL_S = 0.25
POLL_TIMEOUT_S_MIN = 1.0
"""Minimum timeout of one poll. Without it the last poll before the deadline would time out, and the error
would report that request instead of the shard's state."""

_SHARD_COLUMNS = ("id", "start", "end", "leader", "term", "replicas", "applied", "keys", "moves")


@click.group(cls=LazyGroup)
def shard() -> None:
    """List shards, move their replicas and leaders, and rebuild lost replicas."""


@shard.command("ls", short_help="List the shards.")
@click.option("--leader", metavar="NODE", help="Only shards that NODE leads.")
def shard_ls(settings: Settings, leader: str | None) -> None:
    """List the shards: hash token range, leader, term, replicas (a star marks the leader), applied index,
    number of keys, and replica moves under way.

    \b
    Examples:
      kvctl shard ls
      kvctl shard ls --leader n1 -o jsonl
    """
    with settings.client() as client:
        found = rows_of(client.fetch("GET", "/v1/shards"), "shards", "/v1/shards")
        if leader is not None:
            found = [each for each in found if decode_status(each, ShardRow).leader == leader]
            if not found and all(each["id"] != leader for each in client.fetch("GET", "/v1/routes")["nodes"]):
                output.warn(f"there is no node {leader}: see kvctl node ls")
    if settings.form() == "table":
        for shown, row in zip(found, decode_status(found, list[ShardRow]), strict=True):
            shown.update(replicas=replicas_text(row), moves=moves_text(row.moves))
    settings.show_rows("shards", found, _SHARD_COLUMNS)


@shard.command("move")
@click.argument("shard_id", metavar="SHARD")
@click.option("--from", "source", required=True, metavar="NODE", help="Node that has the replica now.")
@click.option("--to", "target", required=True, metavar="NODE", help="Node to move the replica to.")
@click.option("--no-wait", is_flag=True, help="Do not wait until the new replica votes.")
@click.option("--dry-run", is_flag=True, help="Only show the move, and the risks that it leaves.")
def move(settings: Settings, shard_id: str, source: str, target: str, no_wait: bool, dry_run: bool) -> None:
    """Move a replica of SHARD (a number, or meta) to another node without downtime. The new replica receives
    a copy, catches up, and replaces the old one as a voter. The old one is then removed.

    Once accepted, the move continues even if this command or a node crashes. To undo it, run the same command
    with the nodes swapped.

    \b
    Examples:
      kvctl shard move 3 --from n1 --to n4
      kvctl shard ls
    """
    query = urlencode({"shard": shard_id, "from": source, "to": target}, quote_via=quote)
    if dry_run:
        show_plan(settings, query)
        return
    deadline = time.monotonic() + settings.timeout()
    path = f"/v1/shards/{quote(shard_id, safe='')}"
    with settings.client() as client:
        # With --no-wait the command is one request, whose answer has the same warnings.
        warned = [] if no_wait else [f"after this move, {risk}" for risk in new_risks(client, query)]
        for warning in warned:
            output.warn(warning)
        started = as_object(client.fetch("POST", f"{path}/move", {"from": source, "to": target}), "move")
        for warning in started.get("warnings", ()):
            if warning not in warned:
                output.warn(warning)
        is_done = bool(started.get("done"))
        if not no_wait and not is_done:
            is_done = any(_has_moved(state, source, target) for state in _poll(client, path, deadline))
            if not is_done:
                raise _timed_out(settings, f"shard {shard_id} is still moving to {target}")
    settings.show_on_request({**started, "done": is_done})
    done = f"shard {shard_id}: the replica has moved from {source} to {target}" if is_done else "requested"
    settings.hint(done)


def _has_moved(state: ShardRow, source: str, target: str) -> bool:
    roles: dict[str, str] = {each.node: each.role for each in state.replicas}
    return source not in roles and roles.get(target) in ("follower", "leader")


class ShardId(click.ParamType):  # type: ignore[type-arg]  # generic from click 8.4 on
    name = "shard"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:
        return "meta" if value == "meta" else click.IntRange(0).convert(value, param, ctx)


@shard.command("transfer", short_help="Transfer the leadership of a shard.")
@click.argument("shard_id", metavar="SHARD", type=ShardId())
@click.option("--to", required=True, metavar="NODE", help="The new leader.")
@click.option("--no-wait", is_flag=True, help="Do not wait until NODE leads.")
def transfer(settings: Settings, shard_id: int | str, to: str, no_wait: bool) -> None:
    """Transfer the leadership of SHARD (a number, or meta) to another replica, without losing a write.

    \b
    Example:
      kvctl shard transfer 3 --to n2
    """
    deadline = time.monotonic() + settings.timeout()
    path = f"/v1/shards/{shard_id}"
    with settings.client() as client:
        client.fetch("POST", f"{path}/transfer", {"to": to})
        leader = None
        if not no_wait:
            for state in _poll(client, path, deadline, TRANSFER_POLL_S):
                if (leader := state.leader) == to:
                    break
            else:
                problem = f"shard {shard_id} is still led by {leader or 'no node'}"
                raise _timed_out(settings, problem, "see whether the target keeps up")
    settings.show_on_request({"shard": shard_id, "leader": leader, "requested": to})
    settings.hint(f"shard {shard_id}: {to} leads" if leader else "requested")


@shard.command("rebuild", short_help="Replace a damaged or lost replica.")
@click.argument("shard_id", metavar="SHARD")
@click.argument("node_id", metavar="NODE")
@click.option("--no-wait", is_flag=True, help="Do not wait until the new replica votes.")
def rebuild(settings: Settings, shard_id: str, node_id: str, no_wait: bool) -> None:
    """Replace NODE's damaged or lost replica of SHARD (a number, or meta) with a copy of the leader's.
    The new replica becomes a voter once it has caught up. The damaged one is then removed.

    Refused if NODE's replica is healthy, or if too few of the other replicas are up. Once accepted, the
    rebuild continues even if this command or a node crashes. It is safe to repeat the command.

    \b
    Examples:
      kvctl shard ls
      kvctl shard rebuild 3 n1
    """
    deadline = time.monotonic() + settings.timeout()
    path = f"/v1/shards/{quote(shard_id, safe='')}"
    with settings.client() as client:
        started = as_object(client.fetch("POST", f"{path}/rebuild", {"node": node_id}), "rebuild")
        role = started.get("role")
        if not no_wait and role != "follower":
            for state in _poll(client, path, deadline):
                if (role := _rebuilt_role(state, node_id)) == "follower":
                    break
            else:
                raise _timed_out(settings, f"the new replica on {node_id} is still {role}")
    settings.show_on_request({**started, "role": role})
    done = f"shard {shard_id}: {started.get('replica')} "
    settings.hint(done + ("is a voter" if role == "follower" else "is receiving a copy"))


def _rebuilt_role(state: ShardRow, node_id: str) -> str:
    """Returns the role of the node's replica during a rebuild. The result is "follower" only once the new
    replica votes and the damaged replica is no longer listed."""
    rows = [each for each in state.replicas if each.node == node_id]
    roles = [each.role for each in rows]
    if roles in (["follower"], ["leader"]):
        return "follower"
    return "learner" if "learner" in roles or not roles else roles[0]


def _poll(client: Client, path: str, deadline: float, interval_s: float = POLL_S) -> Iterator[ShardRow]:
    """Yields the state of the shard at `path` repeatedly, until the deadline."""
    while (left_s := deadline - time.monotonic()) > 0:
        yield decode_status(client.fetch("GET", path, timeout=max(left_s, POLL_TIMEOUT_S_MIN)), ShardRow)
        time.sleep(min(interval_s, left_s))


def _timed_out(settings: Settings, problem: str, advice: str = "it continues in the background") -> Failure:
    return Failure(
        f"{problem} after {settings.timeout():g} s", exit_codes.UNAVAILABLE, f"{advice}: kvctl shard ls"
    )
