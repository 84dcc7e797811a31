"""The routes of the change stream, which `kvctl backup follow` and `kvctl mirror` read."""

from typing import Final

from kvstore.backup_format.messages import (
    CutAnswer,
    CutRequest,
    FollowerList,
    HistoryAnswer,
    HistoryRequest,
    KeysPage,
    KeysRequest,
    LeasesPage,
    LeasesRequest,
    Report,
)
from kvstore.base.encoding import api
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Routes
from kvstore.ports.http.shards import parse_shard
from kvstore.rules.access.grants import BACKUP

_ERRORS: Final = (404, 410, 501, 503, 504)

routes = Routes()


@routes.add(
    "POST", "/v1/changes", grant=BACKUP, body=CutRequest, answers={200: ("", CutAnswer)}, errors=_ERRORS[1:]
)
async def changes_cut(exchange: Exchange) -> None:
    """Take a cut: a consistent state of all shards that splits no transaction. It changes no key, and delays
    no request."""
    exchange.reply(await exchange.service.changes.cut(exchange, exchange.body(CutRequest, "a CutRequest")))


@routes.add(
    "POST",
    "/v1/changes/{shard}/keys",
    grant=BACKUP,
    body=KeysRequest,
    answers={200: ("", KeysPage)},
    errors=_ERRORS,
)
async def changed_keys(exchange: Exchange, encoded_shard: str) -> None:
    """Read a page of the keys that changed in one shard between two cuts. In JSON, bytes are base64."""
    shard, request = parse_shard(encoded_shard), exchange.body(KeysRequest, "a KeysRequest")
    exchange.reply(await exchange.service.changes.keys(exchange, shard, request))


@routes.add(
    "POST",
    "/v1/changes/{shard}/leases",
    grant=BACKUP,
    body=LeasesRequest,
    answers={200: ("", LeasesPage)},
    errors=_ERRORS,
)
async def changed_leases(exchange: Exchange, encoded_shard: str) -> None:
    """Read the leases of one shard that have changed, or a page of all. In JSON, bytes are base64."""
    shard, request = parse_shard(encoded_shard), exchange.body(LeasesRequest, "a LeasesRequest")
    exchange.reply(await exchange.service.changes.leases(exchange, shard, request))


@routes.add(
    "POST",
    "/v1/changes/history",
    grant=BACKUP,
    body=HistoryRequest,
    body_limit="txn_bytes_max",
    answers={200: ("", HistoryAnswer)},
    errors=(410, 413, 501, 503, 504),
)
async def changes_history(exchange: Exchange) -> None:
    """Check that an earlier cut is still part of the cluster's history."""
    request = exchange.body(HistoryRequest, "a HistoryRequest")
    exchange.reply(await exchange.service.changes.history(exchange, request))


# The paths and the handlers' names, which are public, call change readers "followers".
@routes.add("GET", "/v1/followers", grant=BACKUP, answers={200: ("", FollowerList)}, errors=(501,))
def followers(exchange: Exchange) -> None:
    """List the continuous backups and mirrors that follow the cluster, with their lag."""
    exchange.reply(exchange.service.changes.readers(exchange))


@routes.add(
    "PUT",
    "/v1/followers/{name}",
    grant=BACKUP,
    body=Report,
    body_limit="txn_bytes_max",
    errors=(404, 410, 413, 501, 503, 504),
)
async def report_follower(exchange: Exchange, encoded_name: str) -> None:
    """Report a change reader's lag, and keep the history that it still needs. A new name is enrolled."""
    name, report = api.path_text(encoded_name, "the name"), exchange.body(Report, "a Report")
    await exchange.service.changes.report(exchange, name, report)
    exchange.reply({})


@routes.add("DELETE", "/v1/followers/{name}", errors=(404, 501, 503, 504, 507), audit="follower remove")
async def retire_follower(exchange: Exchange, encoded_name: str) -> None:
    """Retire a change reader that has stopped for good. Its lag is no longer reported, and history is no
    longer kept for it."""
    await exchange.service.changes.retire(exchange, api.path_text(encoded_name, "the name"))
    exchange.reply({})
