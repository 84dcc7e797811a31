"""The routes that describe a node: health checks, metrics, limits, the routing table and a start page."""

import html
from typing import Final, Required, TypedDict

from kvstore.base.encoding import api
from kvstore.base.encoding.bodies import named_bytes
from kvstore.base.http.messages import Response
from kvstore.base.runtime.metrics import CONTENT_TYPE
from kvstore.node.telemetry.audit import KEPT_LINES_MAX
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import ANY_USER, PUBLIC, Parameter, Routes
from kvstore.service.audit import RecentAudit, recent_lines
from kvstore.service.cluster.activity import ClusterActivity
from kvstore.service.cluster.monitoring import Diagnostics, Health, Info
from kvstore.service.view import cluster_state


class Explained(TypedDict, total=False):
    """Where a key is stored. `hash_tag` is the part of the key that is hashed, and `token` is its hash.
    `shard` owns the tokens from `start` to `end`."""

    key: str
    key_b64: str
    hash_tag: str
    hash_tag_b64: str
    token: Required[str]
    shard: Required[int]
    epoch: int
    start: str
    end: str
    leader: str | None
    address: str | None
    replicas: list[dict[str, str | None]]


_NO_STORE: Final = b"Cache-Control: no-store\r\n"
_PROBE: Final = {
    "grant": PUBLIC,
    "parameters": (Parameter("verbose", "boolean", "List every check."),),
    "answers": {200: ("Yes.", Health)},
    "errors": (503,),
}
_PAGE_HEAD: Final = (
    b"Content-Type: text/html; charset=utf-8\r\n"
    b"Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'\r\n"
)
_PAGE: Final = """<!doctype html>
<html lang="en"><head><meta charset="utf-8"><title>kvstore {node}</title>
<style>body{{font:16px/1.5 system-ui,sans-serif;max-width:40rem;margin:3rem auto;padding:0 1rem}}</style>
</head>
<body><h1>kvstore {version}</h1>
<p>Node <b>{node}</b> of cluster <b>{cluster}</b>.</p>
<ul>
<li><a href="/v1/cluster">/v1/cluster</a> health of the cluster</li>
<li><a href="/v1/nodes">/v1/nodes</a>, <a href="/v1/shards">/v1/shards</a> members and shards</li>
<li><a href="/v1/routes">/v1/routes</a> the routing table for clients</li>
<li><a href="/v1/info">/v1/info</a> limits and version</li>
<li><a href="/readyz?verbose=1">/readyz</a>, <a href="/livez">/livez</a> health checks</li>
<li><a href="/metrics">/metrics</a> for Prometheus</li>
<li><a href="/v1/openapi.json">/v1/openapi.json</a> the API</li>
</ul>
<pre>curl -X PUT --data-binary hello http://THIS/v1/kv/greeting
curl http://THIS/v1/kv/greeting</pre>
</body></html>
"""

routes = Routes()


@routes.add(
    "GET",
    "/v1/routes",
    name="routes",
    grant=ANY_USER,
    parameters=(Parameter("writable", "boolean", "Also ask the shards whether they take writes."),),
    answers={200: ("", cluster_state.Routes)},
)
async def routing_table(exchange: Exchange) -> None:
    """Show the routing table, by which a client sends each request to the leader of its shard."""
    if api.flag_of(exchange.query, "writable"):
        exchange.reply(await exchange.service.switchovers.routes(exchange))
    else:
        exchange.reply(exchange.service.monitoring.routes(exchange))


@routes.add("GET", "/v1/keys/{key}/explain", grant="read", answers={200: ("", Explained)})
def explain(exchange: Exchange, encoded_key: str) -> None:
    """Show which shard and nodes hold a key, and why."""
    key = api.percent_decoded(encoded_key, "the key")
    hash_tag, hash_token, shard, epoch, addresses = exchange.service.monitoring.locate(exchange, key)
    names = named_bytes("key", key, {}) | named_bytes("hash_tag", hash_tag, {})
    location = Explained(
        token=f"{hash_token:016x}",
        shard=shard.id,
        epoch=epoch,
        start=shard.start,
        end=shard.end,
        leader=shard.leader,
        address=None if shard.leader is None else addresses.get(shard.leader),
        replicas=[{"node": node, "address": addresses.get(node)} for node in shard.replicas],
    )
    exchange.reply({**names, **location})


@routes.add("GET", "/v1/info", grant=ANY_USER, answers={200: ("", Info)})
def info(exchange: Exchange) -> None:
    """Show the version and the size limits."""
    exchange.reply(exchange.service.monitoring.info(exchange))


@routes.add("GET", "/v1/activity", grant=ANY_USER, answers={200: ("", ClusterActivity)}, errors=())
async def activity(exchange: Exchange) -> None:
    """Show the cluster's hot keys and slow requests, of the keys that the caller may read."""
    exchange.reply(await exchange.service.activities.current(exchange))


@routes.add(
    "GET",
    "/v1/audit",
    parameters=(
        Parameter("limit", "integer", "The number of lines; 100 by default."),
        Parameter("match", "bytes", "Only the lines that contain this text, in upper or lower case."),
        Parameter("key", "bytes", "In place of `match`: only the deletes of ranges in which this key lies."),
    ),
    answers={200: ("", RecentAudit)},
    errors=(),
)
async def audit(exchange: Exchange) -> None:
    """Show the newest audit lines of all nodes: who did which administrative or bulk-destructive act."""
    limit = api.integer_of(exchange.query, "limit", 1, KEPT_LINES_MAX) or 100
    match = exchange.query.get("match", b"").decode(errors="backslashreplace")
    key = exchange.query.get("key")
    exchange.reply(await recent_lines(exchange.service.backend, exchange, limit, match, key))


@routes.add("GET", "/v1/debug", answers={200: ("", Diagnostics)}, errors=())
async def debug(exchange: Exchange) -> None:
    """Show this node's settings, and sample the stacks of its threads for a second."""
    exchange.reply(await exchange.service.monitoring.diagnostics(exchange))


@routes.add("GET", "/livez", **_PROBE)
def livez(exchange: Exchange) -> None:
    """Check whether the process works."""
    is_verbose = api.flag_of(exchange.query, "verbose")
    exchange.reply(exchange.service.monitoring.liveness(exchange, is_verbose=is_verbose), head=_NO_STORE)


@routes.add("GET", "/readyz", **_PROBE)
def readyz(exchange: Exchange) -> None:
    """Check whether the node can serve requests."""
    is_verbose = api.flag_of(exchange.query, "verbose")
    exchange.reply(exchange.service.monitoring.readiness(exchange, is_verbose=is_verbose), head=_NO_STORE)


@routes.add("GET", "/metrics", grant="metrics", answers={200: ("Metrics.", {"text/plain": str})}, errors=())
async def metrics(exchange: Exchange) -> None:
    """Export the node's metrics for Prometheus."""
    body = await exchange.service.monitoring.metrics(exchange)
    exchange.respond(Response(200, CONTENT_TYPE + _NO_STORE + exchange.head(), body))


@routes.add("GET", "/", grant=ANY_USER, answers={200: ("HTML.", {"text/html": str})}, errors=())
def index(exchange: Exchange) -> None:
    """Show a start page with links to the other routes."""
    facts = exchange.service.monitoring.info(exchange)
    page = _PAGE.format_map({name: html.escape(facts[name]) for name in ("node", "cluster", "version")})
    exchange.respond(Response(200, _PAGE_HEAD + exchange.head(), page.encode()))
