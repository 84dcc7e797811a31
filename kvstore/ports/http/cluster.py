"""The routes that administer the cluster and its nodes."""

from typing import Final, TypedDict
from urllib.parse import quote

from kvstore.base.encoding import api
from kvstore.base.encoding.admin_bodies import NewNode, Recover, Resize
from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, PlanRow
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import JOIN, Parameter, Routes
from kvstore.ports.http.shards import shard_in_path
from kvstore.rules.access.grants import BACKUP
from kvstore.service.cluster.overview import Overview
from kvstore.service.diagnosis.samples import RelayedMetrics
from kvstore.service.view.cluster_state import (
    AddedNodeRow,
    CanStopRow,
    MovesRow,
    ReclaimRow,
    RecoveryRow,
    UpgradeRow,
)
from kvstore.types import NodeId


class Nodes(TypedDict):
    nodes: list[NodeRow]


class NodesMetrics(TypedDict):
    nodes: dict[str, RelayedMetrics]


_MOVE: Final = {"shard", "from", "to"}
_ERRORS: Final = (409, 501, 503, 504)
_DRAINING: Final = {200: ("No replica has to move.", MovesRow), 202: ("Replicas are moving.", MovesRow)}

routes = Routes()


@routes.add("GET", "/v1/cluster", grant=BACKUP, answers={200: ("", ClusterRow)})
async def cluster(exchange: Exchange) -> None:
    """Show the health of the cluster, and the progress of changes to its shards and replication."""
    exchange.reply(await exchange.service.admin.cluster(exchange))


@routes.add("GET", "/v1/overview", answers={200: ("", Overview)})
async def overview(exchange: Exchange) -> None:
    """Show the cluster, its nodes and shards, their load, and the findings of `kvctl doctor`. The answer may
    be a second old."""
    exchange.reply(await exchange.service.overviews.current(exchange))


@routes.add("GET", "/v1/overview/metrics", answers={200: ("", NodesMetrics)})
async def overview_metrics(exchange: Exchange) -> None:
    """Show the metrics behind the overview, of each node that answers."""
    exchange.reply(NodesMetrics(nodes=await exchange.service.overviews.metrics(exchange)))


@routes.add(
    "PATCH",
    "/v1/cluster",
    body=Resize,
    answers={200: ("The cluster has these numbers.", ClusterRow), 202: ("Under way.", ClusterRow)},
    errors=_ERRORS,
    audit="cluster set",
)
async def cluster_set(exchange: Exchange) -> None:
    """Change the number of shards, the replication or `zones_first`. The change continues in the
    background."""
    change = exchange.body(Resize, 'an object with "shards", a number or "auto", or with "replication"')
    exchange.act.note(shards=change.shards, replication=change.replication)
    if change.zones_first is not None:
        exchange.act.note(zones_first=change.zones_first)
    row = await exchange.service.admin.resize(exchange, change)
    exchange.reply(row, 202 if row.resizing else 200)


@routes.add(
    "GET",
    "/v1/cluster/plan",
    parameters=(
        Parameter("zones_first", "boolean", "Assume that `zones_first` is on."),
        Parameter("without", "string", "Assume that this node is drained."),
        Parameter("shard", "string", "Show only a manual move of this shard. Needs `from` and `to`."),
        Parameter("from", "string", "The node that has the replica now."),
        Parameter("to", "string", "The node that would get it."),
    ),
    answers={200: ("", PlanRow)},
    errors=(404, 409, 503),
)
async def cluster_plan(exchange: Exchange) -> None:
    """Show which replicas would move, and the zones and machines whose loss would then stop a shard."""
    admin, zones_first = exchange.service.admin, api.flag_of(exchange.query, "zones_first")
    given = {name: value.decode(errors="replace") for name, value in exchange.query.items()}
    without = NodeId(given["without"]) if "without" in given else None
    if given.keys().isdisjoint(_MOVE):
        exchange.reply(await admin.plan(exchange, without, zones_first=zones_first))
    elif given.keys() >= _MOVE and without is None and not zones_first:
        shard = shard_in_path(exchange, quote(given["shard"]))
        exchange.reply(await admin.plan_move(exchange, shard, NodeId(given["from"]), NodeId(given["to"])))
    else:
        raise InvalidArgument("a move needs all of shard, from and to, and takes no other parameter")


@routes.add(
    "POST",
    "/v1/cluster/upgrade",
    answers={200: ("Upgraded.", UpgradeRow)},
    errors=(409, 503, 504),
    audit="cluster upgrade",
)
async def upgrade(exchange: Exchange) -> None:
    """Enable the new features of the release that all nodes run. Earlier releases cannot run afterwards."""
    exchange.reply(await exchange.service.admin.upgrade(exchange))


@routes.add(
    "POST",
    "/v1/cluster/reclaim",
    parameters=(
        Parameter("keep_history", "boolean", "Delete only the history that has ended."),
        Parameter("force", "boolean", "Also delete history that a mirror or an archive has not read."),
    ),
    answers={200: ("What each node has freed by the end of the request's time.", ReclaimRow)},
    errors=(501, 503),
    audit="cluster reclaim",
)
async def reclaim(exchange: Exchange) -> None:
    """Free disk space now: delete the history of all keys, and have every node rewrite its files."""
    keeps_history = api.flag_of(exchange.query, "keep_history")
    is_forced = api.flag_of(exchange.query, "force")
    exchange.act.note(keep_history=keeps_history, force=is_forced)
    exchange.reply(
        await exchange.service.admin.reclaim(exchange, keeps_history=keeps_history, is_forced=is_forced)
    )


@routes.add(
    "POST",
    "/v1/cluster/recover",
    body=Recover,
    answers={200: ("", RecoveryRow)},
    errors=_ERRORS,
    audit="cluster recover",
)
async def recover(exchange: Exchange) -> None:
    """Run one step of recovering shards that have lost their majority for good: plan, take, settle or
    open."""
    step = exchange.body(Recover, 'an object with "step" and "dead", a list of nodes')
    exchange.act.note(step=step.step, dead=step.dead)
    exchange.reply(await exchange.service.admin.recover(exchange, step))


@routes.add("GET", "/v1/nodes", answers={200: ("", Nodes)})
async def nodes(exchange: Exchange) -> None:
    """List the nodes."""
    exchange.reply(Nodes(nodes=await exchange.service.admin.nodes(exchange)))


@routes.add(
    "POST",
    "/v1/nodes",
    grant=JOIN,
    body=NewNode,
    answers={201: ("The node is announced, or admitted.", AddedNodeRow)},
    errors=_ERRORS,
    audit="node add",
)
async def node_add(exchange: Exchange) -> None:
    """Announce a node, and get the command that starts it. The node then joins through this route too."""
    node = exchange.body(NewNode, 'an object with "id", of letters, digits, ".", "_" or "-"')
    exchange.act.note(subject=node.id)
    exchange.reply(await exchange.service.admin.add_node(exchange, node), 201)


@routes.add(
    "DELETE",
    "/v1/nodes/{id}",
    parameters=(Parameter("dead", "boolean", "The node is lost for good: replace its replicas."),),
    answers=_DRAINING,
    errors=(404, *_ERRORS),
    audit="node remove",
)
async def node_remove(exchange: Exchange, encoded_node: str) -> None:
    """Move all replicas off a node, then remove it. Its id can never be used again."""
    is_dead, node = api.flag_of(exchange.query, "dead"), NodeId(api.path_text(encoded_node, "the node"))
    if is_dead:
        exchange.act.action = "node give up"
    left = await exchange.service.admin.remove_node(exchange, node, is_dead=is_dead)
    exchange.reply(left, 202 if left.moves else 200)


@routes.add(
    "POST",
    "/v1/nodes/{id}/drain",
    parameters=(Parameter("undo", "boolean", "Cancel a drain or an unfinished removal of the node."),),
    answers=_DRAINING,
    errors=(404, *_ERRORS),
    audit="node drain",
)
async def node_drain(exchange: Exchange, encoded_node: str) -> None:
    """Move all replicas off a node."""
    undo, node = api.flag_of(exchange.query, "undo"), NodeId(api.path_text(encoded_node, "the node"))
    if undo:
        exchange.act.action = "node keep"
    left = await exchange.service.admin.drain_node(exchange, node, undo=undo)
    exchange.reply(left, 202 if left.moves else 200)


@routes.add("GET", "/v1/nodes/{id}/can-stop", answers={200: ("Yes or no.", CanStopRow)}, errors=(404, 503))
async def node_can_stop(exchange: Exchange, encoded_node: str) -> None:
    """Check that every shard keeps a majority of up-to-date replicas if a node stops."""
    node = NodeId(api.path_text(encoded_node, "the node"))
    exchange.reply(await exchange.service.admin.can_stop(exchange, node))
