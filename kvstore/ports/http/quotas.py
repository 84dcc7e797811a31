"""The routes of quotas, and of the space that prefixes take."""

from typing import TypedDict

import msgspec

from kvstore.base.encoding import api
from kvstore.errors import InvalidArgument
from kvstore.node.quotas.record import Quota
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Parameter, Routes
from kvstore.reserved import ETCD_KEYS
from kvstore.rules.access.grants import REDIS_DATABASES
from kvstore.service.cluster.quotas import QuotaRow, Usage


class QuotaList(TypedDict):
    quotas: list[QuotaRow]


class RemovedQuota(TypedDict):
    name: str


routes = Routes()


@routes.add("GET", "/v1/quotas", answers={200: ("", QuotaList)})
async def quotas(exchange: Exchange) -> None:
    """List the quotas with their use."""
    exchange.reply(QuotaList(quotas=await exchange.service.quotas.all(exchange)))


@routes.add(
    "PUT",
    "/v1/quotas/{name}",
    body=Quota,
    answers={200: ("", QuotaRow)},
    errors=(413, 501, 503, 504),
    audit="quota set",
)
async def quota_put(exchange: Exchange, encoded_name: str) -> None:
    """Create or replace a quota."""
    quota = exchange.body(
        Quota, '"prefix", "etcd", "redis", "queue" or "queue_prefix", and "max_bytes" or "max_keys"'
    )
    exchange.act.note(**msgspec.to_builtins(quota))
    exchange.reply(
        await exchange.service.quotas.put(exchange, api.path_text(encoded_name, "the name"), quota)
    )


@routes.add(
    "DELETE",
    "/v1/quotas/{name}",
    answers={200: ("", RemovedQuota)},
    errors=(404, 501, 503, 504),
    audit="quota remove",
)
async def quota_delete(exchange: Exchange, encoded_name: str) -> None:
    """Remove a quota. Its keys stay."""
    name = api.path_text(encoded_name, "the name")
    await exchange.service.quotas.remove(exchange, name)
    exchange.reply(RemovedQuota(name=name))


@routes.add(
    "GET",
    "/v1/usage",
    parameters=(
        Parameter("prefix", "bytes", "Only the keys with this prefix."),
        Parameter("etcd", "bytes", "Only etcd's keys with this prefix."),
        Parameter("queues", "bytes", "Only the jobs and schedules of the queues with this prefix."),
        Parameter("redis", "integer", "Only the keys of this Redis database, which `prefix` may narrow."),
        Parameter(
            "delimiter", "bytes", "What ends a group's prefix. The default is `/`, or `:` with `redis`."
        ),
    ),
    answers={200: ("", Usage)},
    errors=(413, 429, 501, 503, 504),
)
async def usage(exchange: Exchange) -> None:
    """Show which prefixes take the most space. This reads every key, for at most KV-Timeout."""
    query = exchange.query
    if "etcd" in query and "prefix" in query:
        raise InvalidArgument("give either prefix or etcd, not both", parameter="etcd")
    redis = api.integer_of(query, "redis", 0, REDIS_DATABASES - 1)
    if "etcd" in query and redis is not None:
        raise InvalidArgument("give either redis or etcd, not both", parameter="etcd")
    if "queues" in query and query.keys() & {"prefix", "etcd", "redis"}:
        raise InvalidArgument("give queues without prefix, etcd and redis", parameter="queues")
    delimiter = query.get("delimiter", b"/" if redis is None else b":")
    prefix = ETCD_KEYS + query["etcd"] if "etcd" in query else query.get("queues", query.get("prefix", b""))
    quotas = exchange.service.quotas
    exchange.reply(await quotas.usage(exchange, prefix, delimiter, redis, of_queues="queues" in query))
