"""shard ls, shard move, shard transfer, shard rebuild."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

import click

from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.responses import as_object, moves_of, replicas_of, rows_of
from kvstore.cli.command import LazyGroup, pass_settings
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings

TRANSFER_POLL_S = 0.05
REBUILD_POLL_S = MOVE_POLL_S = 0.25
LOOK_S_MIN = 1.0

_SHARD_COLUMNS = ("id", "start", "end", "leader", "term", "replicas", "applied", "keys", "moves")


@click.group(cls=LazyGroup, short_help="The shards and their leaders.")
def shard() -> None:
    """Look at the shards; move their replicas and leaders; rebuild lost replicas."""


@shard.command("ls")
@click.option("--leader", metavar="NODE", help="Only shards that NODE leads.")
@pass_settings
def shard_ls(settings: Settings, leader: str | None) -> None:
    """List the shards: token range, leader, term, replicas (the leader's with a star), applied index,
    number of keys, and the replicas that are on their way to other nodes.

    \b
    Examples:
      kvctl shard ls
      kvctl shard ls --leader n1 -o jsonl
    """
    with settings.client() as client:
        found = rows_of(client.fetch("GET", "/v1/shards"), "shards", "/v1/shards")
        if leader is not None:
            found = [each for each in found if each.get("leader") == leader]
            if not found and all(each["id"] != leader for each in client.fetch("GET", "/v1/routes")["nodes"]):
                output.warn(f"there is no node {leader}: see kvctl node ls")
    if settings.form() == "table":
        found = [{**each, "replicas": replicas_of(each), "moves": moves_of(each)} for each in found]
    output.show_rows(settings.form(), "shards", found, _SHARD_COLUMNS)


@shard.command("move")
@click.argument("shard_id", metavar="SHARD")
@click.option("--from", "source", required=True, metavar="NODE", help="The node that the replica leaves.")
@click.option("--to", "target", required=True, metavar="NODE", help="The node that it goes to.")
@click.option("--no-wait", is_flag=True, help="Do not wait until the new replica votes.")
@pass_settings
def move(settings: Settings, shard_id: str, source: str, target: str, no_wait: bool) -> None:
    """Move a replica of SHARD (a number, or meta) from one node to another while the cluster serves: the new
    one gets a copy, keeps pace, and votes in place of the old one, which is removed after that.

    Once accepted it goes on by itself, whatever crashes. The way back is the same command with the nodes
    swapped.

    \b
    Examples:
      kvctl shard move 3 --from n1 --to n4
      kvctl shard ls
    """
    deadline = time.monotonic() + settings.timeout()
    path = f"/v1/shards/{quote(shard_id, safe='')}"
    with settings.client() as client:
        started = as_object(client.fetch("POST", f"{path}/move", {"from": source, "to": target}), "move")
        is_done = bool(started.get("done"))
        while not no_wait and not is_done:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise Failure(
                    f"shard {shard_id} is still on its way to {target} after {settings.timeout():g} s",
                    exit_codes.UNAVAILABLE,
                    "it goes on by itself: kvctl shard ls",
                )
            look_s = max(left_s, LOOK_S_MIN)
            is_done = _has_moved(as_object(client.fetch("GET", path, timeout=look_s), path), source, target)
            if not is_done:
                time.sleep(min(MOVE_POLL_S, left_s))
    if settings.output is not None:
        output.show(settings.form(), {**started, "done": is_done})
    done = f"shard {shard_id}: {source} has handed its replica to {target}" if is_done else "requested"
    output.hint(done, is_quiet=settings.is_quiet)


def _has_moved(fields: Mapping[str, Any], source: str, target: str) -> bool:
    roles = {each.get("node"): each.get("role") for each in fields.get("replicas") or []}
    return source not in roles and roles.get(target) in ("follower", "leader")


class ShardId(click.ParamType):  # type: ignore[type-arg]  # generic from click 8.4 on
    """A number, or the word meta."""

    name = "shard"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:
        return "meta" if value == "meta" else click.IntRange(0).convert(value, param, ctx)


@shard.command("transfer")
@click.argument("shard_id", metavar="SHARD", type=ShardId())
@click.option("--to", required=True, metavar="NODE", help="The node that shall lead.")
@click.option("--no-wait", is_flag=True, help="Do not wait until it leads.")
@pass_settings
def transfer(settings: Settings, shard_id: int | str, to: str, no_wait: bool) -> None:
    """Hand the leadership of SHARD (a number, or meta) to another of its replicas, without losing a write.

    \b
    Example:
      kvctl shard transfer 3 --to n2
    """
    deadline = time.monotonic() + settings.timeout()
    path = f"/v1/shards/{shard_id}"
    with settings.client() as client:
        client.fetch("POST", f"{path}/transfer", {"to": to})
        leader = None
        while not no_wait and leader != to:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise Failure(
                    f"shard {shard_id} is still led by {leader or 'nobody'} after {settings.timeout():g} s",
                    exit_codes.UNAVAILABLE,
                    "see whether the target keeps up: kvctl shard ls",
                )
            # The last look must not fail for want of time: its answer is what the deadline is told by.
            look_s = max(left_s, LOOK_S_MIN)
            leader = as_object(client.fetch("GET", path, timeout=look_s), path).get("leader")
            if leader != to:
                time.sleep(TRANSFER_POLL_S)
    if settings.output is not None:
        output.show(settings.form(), {"shard": shard_id, "leader": leader, "requested": to})
    output.hint(f"shard {shard_id}: {to} leads" if leader else "requested", is_quiet=settings.is_quiet)


@shard.command("rebuild")
@click.argument("shard_id", metavar="SHARD")
@click.argument("node_id", metavar="NODE")
@click.option("--no-wait", is_flag=True, help="Do not wait until the new replica votes.")
@pass_settings
def rebuild(settings: Settings, shard_id: str, node_id: str, no_wait: bool) -> None:
    """Give NODE a new replica of SHARD (a number, or meta) in place of its quarantined or lost one: a copy
    of the leader's, which joins the votes once it has caught up. The damaged one is removed after that.

    Refused if NODE's replica is healthy, and while too few of the others live. Once accepted it goes on by
    itself, whatever crashes; asking again does no harm.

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
        while not no_wait and role != "follower":
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise Failure(
                    f"the new replica on {node_id} is still {role} after {settings.timeout():g} s",
                    exit_codes.UNAVAILABLE,
                    "it goes on by itself: kvctl shard ls",
                )
            look_s = max(left_s, LOOK_S_MIN)
            role = _rebuilt_role(as_object(client.fetch("GET", path, timeout=look_s), path), node_id)
            if role != "follower":
                time.sleep(min(REBUILD_POLL_S, left_s))
    if settings.output is not None:
        output.show(settings.form(), {**started, "role": role})
    done = f"shard {shard_id}: {started.get('replica')} "
    output.hint(done + ("votes" if role == "follower" else "is being copied to"), is_quiet=settings.is_quiet)


def _rebuilt_role(fields: Mapping[str, Any], node_id: str) -> str:
    """What the node's replica is; two rows mean that the old one has not left yet."""
    rows = [each for each in fields.get("replicas") or [] if each.get("node") == node_id]
    roles = [str(each.get("role")) for each in rows]
    if roles in (["follower"], ["leader"]):
        return "follower"
    return "learner" if "learner" in roles or not roles else roles[0]
