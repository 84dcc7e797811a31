"""The routes that list shards, transfer their leadership, and move, verify or rebuild their replicas."""

from typing import Annotated, TypedDict

import msgspec

from kvstore.base.encoding import api
from kvstore.base.encoding.cluster_status import ShardRow
from kvstore.errors import NotFound
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Routes
from kvstore.service.cluster.admin import check_shard
from kvstore.service.view.cluster_state import MoveRow, RebuildRow, Transferred, VerifyRow
from kvstore.types import META_SHARD, NodeId, ShardId


class Transfer(msgspec.Struct, forbid_unknown_fields=True):
    to: NodeId


class Rebuild(msgspec.Struct, forbid_unknown_fields=True):
    node: NodeId


class MoveReplica(msgspec.Struct, forbid_unknown_fields=True):
    source: NodeId = msgspec.field(name="from")
    to: NodeId


class Verify(msgspec.Struct, forbid_unknown_fields=True):
    run: Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)] | None = None
    trust: NodeId | None = None
    """If no majority agrees, the replicas that differ from this node's are wrong. Repeat it with `run`."""


class Shards(TypedDict):
    shards: list[ShardRow]


routes = Routes()


@routes.add("GET", "/v1/shards", answers={200: ("", Shards)})
async def shards(exchange: Exchange) -> None:
    """List the shards that hold keys."""
    exchange.reply(Shards(shards=await exchange.service.admin.shards(exchange)))


@routes.add("GET", "/v1/shards/{id}", answers={200: ("", ShardRow)}, errors=(404, 503, 504))
async def shard(exchange: Exchange, encoded_shard: str) -> None:
    """Show one shard. The id `meta` names the shard with the cluster's own state."""
    exchange.reply(await exchange.service.admin.shard(exchange, shard_in_path(exchange, encoded_shard)))


@routes.add(
    "POST",
    "/v1/shards/{id}/transfer",
    body=Transfer,
    answers={200: ("The node leads the shard.", Transferred), 202: ("Under way.", Transferred)},
    errors=(404, 503, 504),
    audit="shard transfer",
)
async def transfer(exchange: Exchange, encoded_shard: str) -> None:
    """Make another replica the leader of the shard."""
    shard_id = exchange.shard = shard_in_path(exchange, encoded_shard)
    body = exchange.body(Transfer, 'an object with "to", the node that shall lead')
    exchange.act.note(to=body.to)
    row = await exchange.service.admin.transfer(exchange, shard_id, body.to)
    exchange.reply(row, 200 if row.leader == row.to else 202)


@routes.add(
    "POST",
    "/v1/shards/{id}/rebuild",
    body=Rebuild,
    answers={200: ("The new replica votes.", RebuildRow), 202: ("Under way.", RebuildRow)},
    errors=(404, 429, 503, 504),
    audit="shard rebuild",
)
async def rebuild(exchange: Exchange, encoded_shard: str) -> None:
    """Replace a damaged or lost replica by a new copy on the same node."""
    shard_id = exchange.shard = shard_in_path(exchange, encoded_shard)
    body = exchange.body(Rebuild, 'an object with "node", whose replica is lost')
    exchange.act.note(node=body.node)
    row = await exchange.service.admin.rebuild(exchange, shard_id, body.node)
    exchange.reply(row, 202 if row.role == "learner" else 200)


@routes.add(
    "POST",
    "/v1/shards/{id}/move",
    body=MoveReplica,
    answers={200: ("The replica is on that node already.", MoveRow), 202: ("Under way.", MoveRow)},
    errors=(404, 501, 503, 504),
    audit="shard move",
)
async def shard_move(exchange: Exchange, encoded_shard: str) -> None:
    """Move a replica to another node. The move continues in the background."""
    shard_id = exchange.shard = shard_in_path(exchange, encoded_shard)
    body = exchange.body(MoveReplica, 'an object with "from" and "to", two nodes')
    exchange.act.note(node=body.source, to=body.to)
    row = await exchange.service.admin.move(exchange, shard_id, body.source, body.to)
    exchange.reply(row, 200 if row.is_done else 202)


@routes.add(
    "POST",
    "/v1/shards/{id}/verify",
    body=Verify,
    answers={200: ("The state of each voter.", VerifyRow), 202: ("Under way.", VerifyRow)},
    errors=(404, 501, 503, 504),
    audit="shard verify",
)
async def shard_verify(exchange: Exchange, encoded_shard: str) -> None:
    """Read the shard's replicas completely, verify their checksums, and compare them at one log index."""
    shard_id = exchange.shard = shard_in_path(exchange, encoded_shard)
    body = exchange.body(Verify, 'an empty object, or one with the "run" of an earlier answer')
    if body.trust is not None:
        exchange.act.note(node=body.trust)
    elif body.run is not None:
        exchange.act.skip()
    row = await exchange.service.admin.verify(exchange, shard_id, body.run, body.trust)
    exchange.reply(row, 202 if row.replicas is None else 200)


def shard_in_path(exchange: Exchange, encoded: str) -> ShardId:
    """Parse a shard's number, or `meta`. Raises NotFound for an unknown shard. Handlers call this before they
    parse the body, so that the 404 takes precedence."""
    shard_id = parse_shard(encoded)
    check_shard(exchange.service.backend, shard_id)
    return shard_id


def parse_shard(encoded: str) -> ShardId:
    text = api.path_text(encoded, "the shard")
    if text == "meta":
        return META_SHARD
    if not (text.isascii() and text.isdigit() and len(text) <= 5):
        raise NotFound(f"there is no shard {text[:40]!r}; a shard is a number or 'meta'")
    return ShardId(int(text))
