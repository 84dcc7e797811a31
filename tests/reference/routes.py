"""routes.md: from the routes that a node serves."""

from kvstore.ports.http.routes import ANY_USER, JOIN, PER_OPERATION, PUBLIC
from tests.reference.markdown import explained_in, page, paragraph, prose, table
from tests.support.api_node import ApiNode

INTRODUCTION = """Every operation of the HTTP API. Any node serves all of them on its client port. The
[grant](grants.md) is what a caller needs when authentication is on. The name is the label `op` or `route` of
[metrics](metrics.md#requests), and the `operationId` in `/v1/openapi.json`, which has all parameters, headers
and bodies."""
GROUPS = (
    ("Keys and transactions", "http.md", "/v1/kv /v1/deletion /v1/batch /v1/requests /v1/txn"),
    ("Watches, leases and locks", "http.md#watches", "/v1/watch /v1/leases /v1/locks /v1/elections"),
    ("Work queues", "http.md#work-queues", "/v1/queues /v1/schedules"),
    ("Rate limits", "../limiter/reference.md#over-http", "/v1/limits"),
    ("Shared caches", "../caches/reference.md#over-http", "/v1/caches"),
    ("Flags and experiments", "../flags/reference.md#over-http", "/v1/exp /ofrep"),
    ("Nodes and shards", "http.md#the-cluster", "/v1/cluster /v1/nodes /v1/shards /v1/routes /v1/keys"),
    (
        "Backups and imports",
        "../internals/ports.md#backups",
        "/v1/backup /v1/restore /v1/etcd /v1/changes /v1/followers /v1/mirror",
    ),
    ("Redis' keys", "../internals/ports.md#redis-keys", "/v1/redis"),
    ("Users and roles", "http.md#users", "/v1/auth /v1/users /v1/roles"),
    ("Health, metrics and the console", "../operations/monitor.md", "/"),
)
"""A heading, the page that explains its routes, and the beginnings of their paths. The first match counts."""
GRANTS = {
    PUBLIC: "none",
    ANY_USER: "any user",
    PER_OPERATION: "those of its operations",
    JOIN: "`admin`, or a join token",
}


def write():
    rest, blocks = ApiNode().api.routes, []
    for title, explanation, beginnings in GROUPS:
        members = [each for each in rest if each.path.startswith(tuple(beginnings.split()))]
        rest = [each for each in rest if each not in members]
        blocks += [
            f"## {title}",
            explained_in(explanation),
            table(("request", "does", "grant", "name"), map(row_of, members)),
        ]
    return page("HTTP routes", paragraph(INTRODUCTION), *blocks)


def row_of(route):
    assert route.summary, f"the route {route.name} has no summary"
    grant = GRANTS.get(route.grant, f"`{route.grant}`")
    return f"`{route.method} {route.path}`", prose(route.summary), grant, f"`{route.name}`"
