"""The routes of leases."""

from typing import Any, NotRequired, TypedDict

import msgspec

from kvstore.base.encoding import api
from kvstore.base.encoding.bodies import Duration, named_bytes
from kvstore.errors import KvError
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.items import failure_fields
from kvstore.ports.http.kv import ttl_ms_of
from kvstore.ports.http.routes import ANY_USER, IDENTITY, Parameter, Routes
from kvstore.rules.access.grants import BACKUP
from kvstore.service.coordination.leases import PAGE_ITEMS, PAGE_ITEMS_MAX
from kvstore.store.leases.ops import Renewal
from kvstore.types import META_SHARD, ShardId


class Grant(msgspec.Struct, forbid_unknown_fields=True):
    ttl: Duration
    id: str | None = None


class Keepalive(msgspec.Struct, forbid_unknown_fields=True):
    leases: list[str]


class Lease(TypedDict):
    """A lease. After a renewal, `ttl_ms` is the time that is left and `granted_ttl_ms` the full TTL."""

    lease: str
    ttl_ms: int
    granted_ttl_ms: NotRequired[int]


class RenewalResult(TypedDict):
    """`status`, and either the fields of a single renewal or those of its error."""

    lease: str
    status: int
    ttl_ms: NotRequired[int]
    granted_ttl_ms: NotRequired[int]
    code: NotRequired[str]
    detail: NotRequired[str]


class KeptLeases(TypedDict):
    results: list[RenewalResult]


class LeaseInfo(TypedDict):
    """A lease and its keys. In JSON, a key that is not UTF-8 is an object with `key_b64`."""

    lease: str
    ttl_ms: int
    remaining_ms: int
    keys: list[Any]
    more: bool


class ListedLease(TypedDict):
    lease: str
    ttl_ms: int
    remaining_ms: int
    owner: NotRequired[str]


class Leases(TypedDict):
    leases: list[ListedLease]
    next: str | None


class Revoked(TypedDict):
    lease: str
    revoked: bool
    pending_shards: NotRequired[list[int]]


routes = Routes()


@routes.add(
    "POST",
    "/v1/leases",
    grant=ANY_USER,
    headers=IDENTITY,
    body=Grant,
    answers={201: ("Granted.", Lease)},
    errors=(412, 415, 422, 429, 503, 504, 507),
)
async def lease_grant(exchange: Exchange) -> None:
    """Grant a lease. If the body gives an id and a lease with that id exists, the answer is 412."""
    body = exchange.body(Grant, 'an object with "ttl", like "10s", and possibly "id"')
    ttl_ms = ttl_ms_of(exchange, str(body.ttl), "$.ttl")
    granted = await exchange.service.leases.grant(
        exchange, ttl_ms, None if body.id is None else body.id.encode()
    )
    lease = Lease(lease=granted.lease_id.decode(), ttl_ms=ttl_ms)
    head = REPLAYED if granted.replayed else b""
    if granted.generation is not None:
        head += b"KV-Generation: %b\r\n" % granted.generation.encode()
    exchange.reply(lease, 201, head, granted.clock_ms)


@routes.add(
    "GET",
    "/v1/leases",
    grant=BACKUP,
    parameters=(
        Parameter("limit", "integer", "Maximum number of leases in the answer."),
        Parameter("cursor", "string", "The `next` of the previous page."),
        Parameter("shard", "integer", "List only the leases that this shard stores."),
    ),
    answers={200: ("A page.", Leases)},
    errors=(404, 503, 504),
)
async def lease_list(exchange: Exchange) -> None:
    """List the leases, shard by shard."""
    limit = api.integer_of(exchange.query, "limit", 1, PAGE_ITEMS_MAX) or PAGE_ITEMS
    cursor, shard = (
        api.text_of(exchange.query, "cursor"),
        api.integer_of(exchange.query, "shard", 0, META_SHARD - 1),
    )
    page = await exchange.service.leases.page(
        exchange, limit, cursor, None if shard is None else ShardId(shard)
    )
    rows = []
    for lease in page.leases:
        row = ListedLease(lease=lease.lease_id.decode(), ttl_ms=lease.ttl_ms, remaining_ms=lease.remaining_ms)
        if lease.owner is not None:
            row["owner"] = lease.owner.decode(errors="replace")
        rows.append(row)
    exchange.reply(Leases(leases=rows, next=page.next_cursor))


@routes.add(
    "POST",
    "/v1/leases/keepalive",
    grant=ANY_USER,
    body=Keepalive,
    body_limit="batch_bytes_max",
    answers={200: ("One result per lease.", KeptLeases)},
    errors=(413, 415, 503, 504),
)
async def lease_keepalive_many(exchange: Exchange) -> None:
    """Renew many leases, each with its own result."""
    ids = exchange.body(Keepalive, 'an object with "leases", a list of ids').leases
    outcomes = await exchange.service.leases.renew_many(exchange, [each.encode() for each in ids])
    results = [
        {"lease": lease_id, **failure_fields(outcome)}
        if isinstance(outcome, KvError)
        else {"status": 200, **_renewed(lease_id, outcome)}
        for lease_id, outcome in zip(ids, outcomes, strict=True)
    ]
    exchange.reply({"results": results})


@routes.add(
    "GET",
    "/v1/leases/{id}",
    grant=ANY_USER,
    parameters=(Parameter("limit", "integer", "Maximum number of keys in the answer."),),
    answers={200: ("The lease exists.", LeaseInfo)},
    errors=(404, 503, 504),
)
async def lease_get(exchange: Exchange, encoded_id: str) -> None:
    """Show a lease's remaining time and its keys."""
    lease_id = _id_in_path(encoded_id)
    limit = api.integer_of(exchange.query, "limit", 0, PAGE_ITEMS_MAX)
    lease = await exchange.service.leases.get(exchange, lease_id, PAGE_ITEMS if limit is None else limit)
    info = LeaseInfo(
        lease=lease_id.decode(),
        ttl_ms=lease.ttl_ms,
        remaining_ms=lease.remaining_ms,
        keys=lease.keys if exchange.wants_msgpack else [_json_key(key) for key in lease.keys],
        more=lease.has_more_keys,
    )
    exchange.reply(info, clock_ms=lease.clock_ms)


@routes.add(
    "DELETE",
    "/v1/leases/{id}",
    grant=ANY_USER,
    headers=(*IDENTITY, "KV-Holder"),
    parameters=(
        Parameter("generation", "string", "Revoke only the lease whose grant had this KV-Generation."),
    ),
    answers={
        200: ("The lease is revoked, and its keys are deleted.", Revoked),
        202: ("The lease is revoked; the keys on `pending_shards` are not deleted yet.", Revoked),
    },
    errors=(404, 422, 429, 503, 504),
    audit="lease revoke",
)
async def lease_revoke(exchange: Exchange, encoded_id: str) -> None:
    """Revoke a lease and delete its keys. Answers 202 if some keys are not deleted before the timeout."""
    if exchange.request.headers.get("KV-Holder") == "1":
        # Write no audit line. Programs end their own leases all day, which would bury the other lines.
        exchange.act.skip()
    lease_id = _id_in_path(encoded_id)
    only = api.text_of(exchange.query, "generation")
    pending_shards, clock_ms, replayed = await exchange.service.leases.revoke(exchange, lease_id, only)
    revoked = Revoked(lease=lease_id.decode(), revoked=True)
    if pending_shards:
        revoked["pending_shards"] = [*pending_shards]
    exchange.reply(revoked, 202 if pending_shards else 200, REPLAYED if replayed else b"", clock_ms)


@routes.add(
    "PUT",
    "/v1/leases/{id}/keepalive",
    grant=ANY_USER,
    answers={200: ("Renewed.", Lease)},
    errors=(404, 503, 504),
)
async def lease_keepalive(exchange: Exchange, encoded_id: str) -> None:
    """Renew a lease."""
    lease_id = _id_in_path(encoded_id)
    renewed = await exchange.service.leases.renew(exchange, lease_id)
    exchange.reply(_renewed(lease_id.decode(), renewed))


def _id_in_path(encoded: str) -> bytes:
    return api.percent_decoded(encoded, "the lease's id")


def _renewed(lease_id: str, renewed: Renewal) -> Lease:
    return {"lease": lease_id, "ttl_ms": renewed.left_ms, "granted_ttl_ms": renewed.ttl_ms}


def _json_key(key: bytes) -> Any:
    fields = named_bytes("key", key, {})
    return fields.get("key", fields)
