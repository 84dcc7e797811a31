"""Which requests a cluster still serves after a switchover has replaced it."""

from typing import Final

from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import JOIN, PUBLIC, Route
from kvstore.rules.access.grants import ADMIN, BACKUP

_FOR_OPERATORS: Final = (ADMIN, BACKUP, JOIN, PUBLIC, "metrics")
_WITHOUT_DATA: Final = ("activity", "explain", "index", "info", "openapi", "own_grants", "routes")
_UNLOGGED: Final = ("cached_put", "cached_delete", "cached_batch")
"""No write barrier stops these writes."""


def is_served(route: Route, exchange: Exchange) -> bool:
    """Writes pass, because only their shard can tell a new one from the retry of one that it has applied."""
    if route.grant in _FOR_OPERATORS or route.name in _WITHOUT_DATA:
        return True
    if route.method != "GET":
        return route.name not in _UNLOGGED and not (route.only_reads and route.only_reads(exchange))
    if route.name == "watch" or "wait" in exchange.query:
        return False
    return exchange.query.get("consistency") == b"stale" or exchange.request.headers.get("KV-Stale") == "1"
