"""cluster status, cluster upgrade, explain."""

from __future__ import annotations

import click

from kvstore.cli import output
from kvstore.cli.cluster.responses import as_object, moves_of, replicas_of, shard_name, troubles_of
from kvstore.cli.command import Command, LazyGroup, pass_settings
from kvstore.cli.global_settings import Settings


@click.group(
    cls=LazyGroup,
    short_help="The cluster as a whole.",
    table={
        "recover": (
            "kvstore.cli.cluster.recover:recover",
            "Go on without nodes that are lost with a majority.",
        )
    },
)
def cluster() -> None:
    """Look at the cluster as a whole, let it use a new release, and recover it."""


@cluster.command("status")
@pass_settings
def status(settings: Settings) -> None:
    """Print name, id, health, shards without a leader and replicas that move, as one node sees them.

    \b
    Examples:
      kvctl cluster status
      kvctl cluster status -o json | jq .health
    """
    with settings.client() as client:
        found = as_object(client.fetch("GET", "/v1/cluster"), "/v1/cluster")
    if settings.form() != "table":
        output.show(settings.form(), found)
        return
    shown = dict(found)
    if "troubles" in found:
        shown["troubles"] = [
            f"{each.get('node')} {each.get('name')}: {each.get('detail')}" for each in troubles_of(found)
        ]
    if "moving" in found:
        shown["moving"] = [f"shard {shard_name(each['id'])} {moves_of(each)}" for each in found["moving"]]
    color = "green" if shown.get("health") in ("ok", "healthy") else "red"
    output.facts(shown, {"health": color} if settings.has_color and output.is_terminal() else None)


@cluster.command("upgrade")
@pass_settings
def upgrade(settings: Settings) -> None:
    """Let the cluster use what a new release can do, once all nodes run it. No node can go back to an earlier
    release after that. Where a node is too old or does not answer, name it and exit with 7.

    \b
    Examples:
      kvctl cluster status
      kvctl cluster upgrade
    """
    with settings.client() as client:
        found = as_object(client.fetch("POST", "/v1/cluster/upgrade", {}), "/v1/cluster/upgrade")
    output.show(settings.form(), found)


@click.command(cls=Command, short_help="Where a key lives.")
@click.argument("key")
@pass_settings
def explain(settings: Settings, key: str) -> None:
    """Say where KEY lives: its token, shard, leader and replicas. The key need not exist. Keys with the
    same {tag} in braces live together.

    \b
    Examples:
      kvctl explain user/1
      kvctl explain 'cart/{user1}/items'
    """
    with settings.client() as client:
        found = as_object(client.explain(key.encode("utf-8", "surrogateescape")), "explain")
    if settings.form() == "table" and "replicas" in found:
        found = {**found, "replicas": replicas_of(found)}
    output.show(settings.form(), found)
