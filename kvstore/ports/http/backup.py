"""The routes with which `kvctl backup` takes a backup and restores one."""

from typing import Final, TypedDict

import msgspec

from kvstore.base.encoding import api, bodies
from kvstore.base.encoding.admin_bodies import Restore
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Parameter, Routes
from kvstore.ports.http.shards import parse_shard
from kvstore.rules.access.grants import BACKUP
from kvstore.service.backup.full import PIN_MS, BackupPage, Cut
from kvstore.service.backup.restore import RestoreProgress
from kvstore.store.restore.ops import BACKUP_ID_BYTES_MAX
from kvstore.types import META_SHARD


class Pinned(TypedDict):
    ttl_ms: int


_REVISION: Final = Parameter("revision", "integer", "The shard's revision in the answer to POST /v1/backup.")
_FORMAT: Final = Parameter("format", "integer", "Has no effect: every backup has format 3.")
_PARTIAL: Final = Parameter("partial", "boolean", "Leave out, and name, the shards that do not serve.")
_ID: Final = Parameter("id", "bytes", "A name that the caller gives its backup, to release its revisions by.")
_RESTORE_DECODER: Final = msgspec.msgpack.Decoder(Restore)

routes = Routes()


@routes.add(
    "POST",
    "/v1/backup",
    grant=BACKUP,
    parameters=(_FORMAT, _PARTIAL, _ID),
    answers={200: ("", Cut)},
    errors=(410, 503, 504),
    audit="backup",
)
async def backup(exchange: Exchange) -> None:
    """Start a backup: choose a revision for each shard, such that no transaction is split."""
    query, backups = exchange.query, exchange.service.backups
    is_partial = api.flag_of(query, "partial")
    exchange.reply(await backups.begin(exchange, is_partial=is_partial, backup_id=_id(query)))


@routes.add(
    "GET",
    "/v1/backup/{shard}",
    grant=BACKUP,
    parameters=(
        _REVISION,
        _FORMAT,
        Parameter("after", "bytes", "The `next` of the previous page."),
        Parameter("cost", "boolean", "Also return the extra work of reading old versions."),
        Parameter("stale", "boolean", "For the meta shard: read this node's copy, which needs no majority."),
    ),
    answers={200: ("", BackupPage)},
    errors=(404, 410, 503, 504),
)
async def backup_page(exchange: Exchange, encoded_shard: str) -> None:
    """Read a page of one shard's keys at a revision. In JSON, bytes are base64."""
    shard = parse_shard(encoded_shard)
    query, backups = exchange.query, exchange.service.backups
    if api.flag_of(query, "stale"):
        if shard != META_SHARD:
            raise InvalidArgument("stale is only for the meta shard", parameter="stale")
        exchange.reply(backups.own_records(exchange))
    elif shard == META_SHARD:
        revision = api.integer_of(query, "revision", 0, api.INT64_MAX)
        exchange.reply(await backups.records(exchange, query.get("after", b""), revision))
    else:
        has_cost = api.flag_of(query, "cost")
        page = await backups.keys(exchange, shard, _revision(query), query.get("after"))
        exchange.reply(page if has_cost else BackupPage(page.items, page.next))


@routes.add(
    "PUT",
    "/v1/backup/{shard}/keepalive",
    grant=BACKUP,
    parameters=(_REVISION, _ID),
    answers={200: ("The revision stays readable for `ttl_ms`.", Pinned)},
    errors=(404, 410, 503, 504),
)
async def backup_keepalive(exchange: Exchange, encoded_shard: str) -> None:
    """Keep a revision of the shard readable for two more minutes."""
    shard = parse_shard(encoded_shard)
    await exchange.service.backups.keep_alive(exchange, shard, _revision(exchange.query), _id(exchange.query))
    exchange.reply(Pinned(ttl_ms=PIN_MS))


@routes.add(
    "DELETE",
    "/v1/backup/{shard}/keepalive",
    grant=BACKUP,
    parameters=(_ID,),
    answers={200: ("The backup no longer holds the shard's history.", Pinned)},
    errors=(404, 503, 504),
)
async def backup_release(exchange: Exchange, encoded_shard: str) -> None:
    """Release a shard that the backup has copied, so that it can be compacted and split."""
    shard, backup_id = parse_shard(encoded_shard), _id(exchange.query)
    if backup_id is None:
        raise InvalidArgument("give the id that POST /v1/backup was given", parameter="id")
    await exchange.service.backups.release(exchange, shard, backup_id)
    exchange.reply(Pinned(ttl_ms=0))


@routes.add(
    "POST",
    "/v1/restore",
    body={"application/msgpack": Restore},
    body_limit="batch_bytes_max",
    answers={200: ("Done.", RestoreProgress)},
    errors=(404, 413, 503, 504, 507),
    audit="restore",
)
async def restore(exchange: Exchange) -> None:
    """Run one step of a restore: begin, leases, keys, etcd, redis, end, abort or status. MessagePack only."""
    step = bodies.decoded(_RESTORE_DECODER, exchange.request.body, 'an object with a "step", in MessagePack')
    exchange.act.note(step=step.step)
    if step.step not in ("begin", "end", "abort"):
        exchange.act.skip()
    exchange.reply(await exchange.service.restores.run(exchange, step))


@routes.add("GET", "/v1/restore", grant=BACKUP, answers={200: ("", RestoreProgress)})
async def restore_status(exchange: Exchange) -> None:
    """Show whether a restore was completed in this cluster, as the step `status` does."""
    exchange.reply(await exchange.service.restores.status(exchange))


@routes.add(
    "POST",
    "/v1/undo",
    parameters=(
        Parameter("space", "bytes", "Whose keys: http, etcd, or redis with the database's number."),
        Parameter("prefix", "bytes", "What the keys begin with."),
        Parameter("moment", "bytes", "The time that they are set back to."),
    ),
    errors=(),
    audit="undo",
)
def undo(exchange: Exchange) -> None:
    """Note in the audit log that the caller begins to restore keys into the live cluster."""
    exchange.service.restores.check_undo(exchange)
    exchange.act.note(**{name: exchange.query.get(name) for name in ("space", "prefix", "moment")})
    exchange.reply({})


def _id(query: api.Query) -> bytes | None:
    backup_id = query.get("id")
    if backup_id is not None and not 0 < len(backup_id) <= BACKUP_ID_BYTES_MAX:
        problem = f"id has {len(backup_id)} bytes, expected 1 to {BACKUP_ID_BYTES_MAX}"
        raise InvalidArgument(problem, parameter="id")
    return backup_id


def _revision(query: api.Query) -> int:
    revision = api.integer_of(query, "revision", 0, api.INT64_MAX)
    if revision is None:
        raise InvalidArgument("give the revision that POST /v1/backup returned", parameter="revision")
    return revision
