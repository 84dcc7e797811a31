"""Which requests a cluster with old data serves: a standby, or one that a switchover has replaced."""

from typing import Final

from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import JOIN, PUBLIC, Route
from kvstore.rules.access.grants import ADMIN, BACKUP

_FOR_OPERATORS: Final = (ADMIN, BACKUP, JOIN, PUBLIC, "metrics")
_WITHOUT_DATA: Final = ("activity", "explain", "index", "info", "openapi", "own_grants", "routes")
_UNLOGGED: Final = ("cached_put", "cached_delete", "cached_batch")
"""No write barrier stops these writes."""
_WAYS: Final = (
    "ask for stale data: with consistency=stale, the header `KV-Stale: 1`, `Client(stale=True)` or "
    "`kvctl --stale`"
)


def check(route: Route, exchange: Exchange) -> None:
    """Raises NotReady if the request could mislead its caller with old data."""
    backend = exchange.service.backend
    if not backend.old_site.successor:
        if backend.may_be_standby() and _reads(route, exchange):
            check_standby_read(exchange)
    elif _reads(route, exchange):
        waits = route.name == "watch" or "wait" in exchange.query
        if waits or route.method != "GET" or not _asks_for_stale(exchange):
            raise backend.old_site.refusal()


def check_standby_read(exchange: Exchange) -> None:
    if not _asks_for_stale(exchange):
        raise exchange.service.backend.standby_refusal(_WAYS)


def _reads(route: Route, exchange: Exchange) -> bool:
    """Writes pass, because only their shard can tell a new one from the retry of one that it has applied."""
    if route.grant in _FOR_OPERATORS or route.name in _WITHOUT_DATA:
        return False
    if route.method == "GET" or route.name in _UNLOGGED:
        return True
    return bool(route.only_reads and route.only_reads(exchange))


def _asks_for_stale(exchange: Exchange) -> bool:
    return exchange.query.get("consistency") == b"stale" or exchange.request.headers.get("KV-Stale") == "1"
