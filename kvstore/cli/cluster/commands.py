"""`kvctl cluster status`, `cluster upgrade` and `explain`."""

import click

from kvstore import levels
from kvstore.base.encoding.cluster_status import ClusterRow, decode_status
from kvstore.cli import exit_codes, output
from kvstore.cli.cluster.resize import progress_of
from kvstore.cli.cluster.responses import as_object, moves_text
from kvstore.cli.command import Command, LazyGroup
from kvstore.cli.failures import Failure
from kvstore.cli.global_settings import Settings
from kvstore.types import shard_name

_READERS = ("kvstore.cli.cluster.change_readers:readers", "List or retire continuous backups and mirrors.")
_RECOVER = ("kvstore.cli.cluster.recover:recover", "Recover shards that have lost their majority for good.")
_RECLAIM = ("kvstore.cli.cluster.reclaim:reclaim", "Free the disk space of deleted keys now.")
_PROMOTE = ("kvstore.cli.cluster.promote:promote", "Make a standby writable.")
_SWITCHOVER = ("kvstore.cli.cluster.switchover:switchover", "Switch to the standby without losing a write.")
_VERIFY = ("kvstore.cli.cluster.verify:verify", "Check all replicas for damage, and compare them.")
_ZONES_FIRST = (
    "kvstore.cli.cluster.zones_first:zones_first",
    "Place replicas to survive the loss of a zone.",
)
_SET = ("kvstore.cli.cluster.resize:set_", "Change the number of shards, or the replication.")


@click.group(
    cls=LazyGroup,
    table={
        "change-readers": _READERS,
        "promote": _PROMOTE,
        "reclaim": _RECLAIM,
        "recover": _RECOVER,
        "set": _SET,
        "switchover": _SWITCHOVER,
        "verify": _VERIFY,
        "zones-first": _ZONES_FIRST,
    },
)
def cluster() -> None:
    """Show the cluster's status, resize it, raise its feature level, free disk space, or recover it."""


@cluster.command("status", short_help="Show the cluster's health.")
def status(settings: Settings) -> None:
    """Show the cluster's name, id, health, leaderless shards, replica moves and the progress of
    `cluster set`, as one node sees them.

    \b
    Examples:
      kvctl cluster status
      kvctl cluster status -o json | jq .health
    """
    found = as_object(settings.fetch("GET", "/v1/cluster"), "/v1/cluster")
    if settings.form() != "table":
        settings.show(found)
        return
    # Build the table from the raw answer, so that it shows every field that the node has sent, even if the
    # node runs another release.
    state, shown = decode_status(found, ClusterRow), dict(found)
    shown.pop("waiting_for", None)
    if "troubles" in found:
        shown["troubles"] = [f"{each.node} {each.name}: {each.detail}" for each in state.troubles]
    if "moving" in found:
        shown["moving"] = [f"shard {shard_name(each.id)} {moves_text(each.moves)}" for each in state.moving]
    if state.behind:
        shown["behind"] = [str(each) for each in state.behind]
    if "resizing" in found:
        shown["resizing"] = progress_of(state) or False
        del shown["replication_pending"]
    if standby := state.standby:
        from kvstore.cli.cluster.promote import moment

        cut = standby.cut_ms and f"last cut {moment(standby.cut_ms)}, {standby.lag_s} s ago"
        shown["standby"] = f"of {standby.source}, read-only; {cut or 'no whole cut yet'}"
    color = "green" if state.health in ("ok", "healthy") else "red"
    output.facts(shown, {"health": color} if settings.has_color and output.is_terminal() else None)


@cluster.command("upgrade")
def upgrade(settings: Settings) -> None:
    """Enable the features of a new release, once all nodes run it. After that, no node can be downgraded. If
    a node is too old or does not answer, it is named and the exit code is 7.

    \b
    Examples:
      kvctl cluster status
      kvctl cluster upgrade
    """
    found = as_object(settings.fetch("POST", "/v1/cluster/upgrade", {}), "/v1/cluster/upgrade")
    if found.get("feature_level") == levels.OLDEST:
        # Such a node knows no higher level, and so reports success.
        raise Failure(
            f"the feature level is still {levels.OLDEST}: the node that answered runs an earlier release",
            exit_codes.CHECK_FAILED,
            levels.ADVICE,
        )
    settings.show(found)


@click.command(cls=Command)
@click.argument("key")
def explain(settings: Settings, key: str) -> None:
    """Show where KEY is stored: its hash token, shard, leader and replicas. The key need not exist. Keys with
    the same {tag} in braces are stored in the same shard.

    \b
    Examples:
      kvctl explain user/1
      kvctl explain 'cart/{user1}/items'
    """
    with settings.client() as client:
        found = as_object(client.explain(key.encode("utf-8", "surrogateescape")), "explain")
    if settings.form() == "table" and "replicas" in found:
        nodes = [each["node"] for each in found["replicas"]]
        found["replicas"] = ",".join(f"{node}*" if node == found.get("leader") else node for node in nodes)
    settings.show(found)
