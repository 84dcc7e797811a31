"""The route with which `kvctl backup restore --redis` restores keys to an earlier state."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvstore.backup_format.undo import RedisChanges, Undone
from kvstore.base.encoding import bodies
from kvstore.base.encoding.value_count import ValueLimits
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Routes
from kvstore.ports.redis.browser_routes import database_in_path

if TYPE_CHECKING:
    from kvstore.ports.redis.service.undo import Undo

PACKED_VALUES_MAX: Final = 700_000
"""kvctl sends up to 134,000 members of collections at once, and each counts as five values. They fit into
memory in MessagePack, where nothing is built but what the types allow."""

routes = Routes()


@routes.add(
    "POST",
    "/v1/redis/{database}/undo",
    body=RedisChanges,
    body_limit="batch_bytes_max",
    answers={200: ("What became of each change.", Undone)},
    errors=(409, 413, 501, 503, 504, 507),
    audit="redis undo",
)
async def redis_undo(undo: Callable[[], Undo], exchange: Exchange, database: str) -> None:
    """Replace keys of a Redis database by a backup's, each unless it has changed. In JSON, bytes are
    base64."""
    headers, body = exchange.request.headers, exchange.request.body
    limits = ValueLimits(PACKED_VALUES_MAX) if bodies.is_msgpack(headers) else ValueLimits()
    changes = bodies.decode(RedisChanges, headers, body, 'an object with "changes"', limits).changes
    outcomes = await undo().run(exchange, database_in_path(database), changes)
    of_keys = (outcome for it, outcome in zip(changes, outcomes, strict=True) if it.value or not it.stage)
    exchange.act.totals.update(of_keys)
    exchange.reply(Undone(outcomes))
