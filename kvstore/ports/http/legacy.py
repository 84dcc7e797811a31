"""Routes that are not declared at their handlers yet."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from kvstore.access.grants import ADMIN
from kvstore.ports.http import (
    backup,
    cluster,
    leases,
    locks,
    nodes,
    restore,
    shards,
)
from kvstore.ports.http import monitoring as ops
from kvstore.ports.http import routes as new
from kvstore.ports.http import users as access
from kvstore.ports.http.context import Context
from kvstore.ports.http.routes import ANY_USER as NAME
from kvstore.ports.http.routes import JOIN, Parameter
from kvstore.ports.http.routes import PUBLIC as NOTHING
from kvstore.service.kv import CONSISTENCIES

Handler = Callable[..., None]
"""Called with context, request, the raw path arguments, and the decoded query."""


class Operation(NamedTuple):
    method: str
    path: str
    name: str
    """Names the operation in metrics and as OpenAPI's operationId."""
    handler: Handler | None
    text: str
    parameters: tuple[Parameter, ...] = ()
    headers: tuple[str, ...] = ()
    """Request headers with a meaning here, beside KV-Timeout and KV-Request-Id."""
    body: str | None = None
    """Name of the body's schema in `openapi.SCHEMAS`, or `value` for raw bytes."""
    answers: tuple[tuple[int, str, str | None], ...] = ((200, "Done.", None),)
    """Status, meaning, name of the schema."""
    errors: tuple[int, ...] = (400, 503, 504)
    grant: str = ADMIN
    """What a caller needs where requests need a name: a grant, or one of the words above. `read`, `write`,
    `lock` and `cache` are judged by the handler, which knows the keys and names."""
    repeatable: tuple[str, ...] = ()
    """Parameters that may be given more than once."""


_TTL = Parameter("ttl", "duration", "Time to live, like 30s: the key is deleted when it has passed.")
_LEASE = Parameter("lease", "string", "Tie the key to this lease: it is deleted when that ends.")
_WAIT = Parameter("wait", "duration", "Hold the answer while the key is as If-None-Match says, like 30s.")
_PREV = Parameter("prev", "boolean", "Give back what was replaced.")
_REDIRECT = Parameter("redirect", "boolean", "Answer 307 to the leader instead of proxying.")
_READ = (
    Parameter("consistency", "string", "linearizable (default), lease or stale.", choices=CONSISTENCIES),
    Parameter("max_staleness", "duration", "Greatest age of a stale read, like 2s."),
)
_RANGE = (
    Parameter("prefix", "bytes", "Keys that begin with these bytes."),
    Parameter("start", "bytes", "First key."),
    Parameter("end", "bytes", "First key that is not included."),
)
_CUT = Parameter("revision", "integer", "The shard's, as POST /v1/backup told it.")
_VERBOSE = Parameter("verbose", "boolean", "Name every check.")
_HEALTHY = ((200, "Yes.", "Health"),)
_GOING = ((200, "It holds nothing.", "Moves"), (202, "Under way.", "Moves"))
_IDENTITY = ("Idempotency-Key", "KV-Session", "KV-Sequence", "KV-Acked-Below", "KV-Since", "KV-Epoch")
_WRITE_ERRORS = (400, 409, 412, 413, 421, 422, 429, 501, 503, 504, 507)
_READ_ERRORS = (400, 421, 501, 503, 504)
_CLAIM_ERRORS = (400, 404, 409, 413, 421, 422, 429, 503, 504, 507)
_CHECK_ERRORS = (400, 415, 501, 503, 504)
_HOLDER_ERRORS = (400, 404, 421, 429, 503, 504)

OPERATIONS: tuple[Operation, ...] = (
    Operation(
        "POST",
        "/v1/leases",
        "lease_grant",
        leases.grant,
        "Grant a lease. With an id of the caller's own: 412 while a lease of that id lives.",
        headers=_IDENTITY,
        body="Grant",
        answers=((201, "Granted.", "Lease"),),
        errors=(400, 412, 415, 422, 429, 503, 504, 507),
        grant=NAME,
    ),
    Operation(
        "GET",
        "/v1/leases",
        "lease_list",
        leases.list_all,
        "The living leases, shard by shard.",
        (
            Parameter("limit", "integer", "Most leases of this answer."),
            Parameter("cursor", "string", "Go on where an answer's next says."),
        ),
        answers=((200, "A page.", "Leases"),),
        errors=(400, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/leases/keepalive",
        "lease_keepalive_many",
        leases.keepalive_many,
        "Renew many leases, each with its own result.",
        body="Keepalive",
        answers=((200, "One result per lease.", "KeptLeases"),),
        errors=(400, 413, 415, 503, 504),
        grant=NAME,
    ),
    Operation(
        "GET",
        "/v1/leases/{id}",
        "lease_get",
        leases.get,
        "A lease's remaining time and keys.",
        (Parameter("limit", "integer", "Most keys of this answer."),),
        answers=((200, "It lives.", "LeaseInfo"),),
        errors=(400, 404, 503, 504),
        grant=NAME,
    ),
    Operation(
        "DELETE",
        "/v1/leases/{id}",
        "lease_revoke",
        leases.revoke,
        "Revoke a lease with its keys, and wait until all are deleted.",
        headers=_IDENTITY,
        answers=(
            (200, "It has ended and its keys are gone.", "Revoked"),
            (202, "It has ended; keys on the shards named are still to go.", "Revoked"),
        ),
        errors=(404, 422, 429, 503, 504),
        grant=NAME,
    ),
    Operation(
        "PUT",
        "/v1/leases/{id}/keepalive",
        "lease_keepalive",
        leases.keepalive,
        "Renew a lease.",
        answers=((200, "So long it now lasts.", "Lease"),),
        errors=(404, 503, 504),
        grant=NAME,
    ),
    Operation(
        "POST",
        "/v1/locks/{name}",
        "lock",
        locks.lock,
        "Take a fair lock, or wait for it. The fence grows with every holder.",
        headers=_IDENTITY,
        body="Claim",
        answers=((200, "It is held now.", "Claimed"),),
        errors=_CLAIM_ERRORS,
        grant="lock",
    ),
    Operation(
        "GET",
        "/v1/locks/{name}",
        "lock_holder",
        locks.lock_holder,
        "Who holds a lock.",
        _READ,
        answers=((200, "It is held.", "Holder"),),
        errors=(*_READ_ERRORS, 404),
        grant="lock",
    ),
    Operation(
        "DELETE",
        "/v1/locks/{name}/{token}",
        "unlock",
        locks.unlock,
        "Release a lock. May be repeated.",
        answers=((200, "It is not held any more.", "Released"),),
        errors=_HOLDER_ERRORS,
        grant="lock",
    ),
    Operation(
        "PUT",
        "/v1/locks/{name}/{token}/keepalive",
        "lock_keepalive",
        locks.lock_keepalive,
        "Hold a lock for another TTL.",
        answers=((200, "It is held.", "Kept"),),
        errors=_HOLDER_ERRORS,
        grant="lock",
    ),
    Operation(
        "POST",
        "/v1/elections/{name}",
        "campaign",
        locks.campaign,
        "Stand for election; without wait as long as the request may take.",
        headers=_IDENTITY,
        body="Candidacy",
        answers=((200, "Elected.", "Claimed"),),
        errors=_CLAIM_ERRORS,
        grant="lock",
    ),
    Operation(
        "GET",
        "/v1/elections/{name}",
        "election",
        locks.election,
        "Who is elected.",
        _READ,
        answers=((200, "Somebody is.", "Holder"),),
        errors=(*_READ_ERRORS, 404),
        grant="lock",
    ),
    Operation(
        "DELETE",
        "/v1/elections/{name}/{token}",
        "resign",
        locks.resign,
        "Resign. May be repeated.",
        answers=((200, "Not in office any more.", "Released"),),
        errors=_HOLDER_ERRORS,
        grant="lock",
    ),
    Operation(
        "PUT",
        "/v1/elections/{name}/{token}/keepalive",
        "election_keepalive",
        locks.election_keepalive,
        "Stay in office for another TTL.",
        answers=((200, "In office.", "Kept"),),
        errors=_HOLDER_ERRORS,
        grant="lock",
    ),
    Operation(
        "GET",
        "/v1/cluster",
        "cluster",
        cluster.cluster,
        "Health of the cluster.",
        answers=((200, "", "Cluster"),),
    ),
    Operation(
        "POST",
        "/v1/cluster/upgrade",
        "upgrade",
        cluster.upgrade,
        "Let the cluster use what its nodes' release has new. There is no way back to an earlier one.",
        answers=((200, "The feature level in force.", "Upgraded"),),
        errors=(409, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/cluster/recover",
        "recover",
        cluster.recover,
        "A step of recovering shards whose majority is lost for good: plan, take, settle, open.",
        body="Recover",
        answers=((200, "", "Recovery"),),
        errors=(400, 409, 501, 503, 504),
    ),
    Operation("GET", "/v1/nodes", "nodes", nodes.nodes, "The members.", answers=((200, "", "Nodes"),)),
    Operation(
        "POST",
        "/v1/nodes",
        "node_add",
        nodes.add,
        "Expect a node: the answer says how to start it. A node that joins sends more than its id.",
        body="NewNode",
        answers=((201, "It is expected, or admitted.", "AddedNode"),),
        grant=JOIN,
        errors=(400, 409, 501, 503, 504),
    ),
    Operation(
        "DELETE",
        "/v1/nodes/{id}",
        "node_remove",
        nodes.remove,
        "Move everything off a node, then remove it. Its id never comes back.",
        (Parameter("dead", "boolean", "It is gone for good: replace what it held."),),
        answers=_GOING,
        errors=(400, 404, 409, 501, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/nodes/{id}/drain",
        "node_drain",
        nodes.drain,
        "Move everything off a node.",
        (
            Parameter(
                "undo", "boolean", "Take it back, or a removal that is not over: the node gets its share."
            ),
        ),
        answers=_GOING,
        errors=(400, 404, 409, 501, 503, 504),
    ),
    Operation("GET", "/v1/shards", "shards", shards.shards, "All shards.", answers=((200, "", "Shards"),)),
    Operation(
        "GET",
        "/v1/shards/{id}",
        "shard",
        shards.shard,
        "One shard; meta is the one with the cluster's own state.",
        answers=((200, "", "Shard"),),
        errors=(404, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/shards/{id}/transfer",
        "transfer",
        shards.transfer,
        "Make another replica lead the shard.",
        body="Transfer",
        answers=((200, "The node leads.", "Transferred"), (202, "Under way.", "Transferred")),
        errors=(400, 404, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/shards/{id}/rebuild",
        "rebuild",
        shards.rebuild,
        "Replace a quarantined or lost replica by a new copy on the same node.",
        body="Rebuild",
        answers=((200, "The new replica votes.", "Rebuilding"), (202, "Under way.", "Rebuilding")),
        errors=(400, 404, 429, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/shards/{id}/move",
        "shard_move",
        shards.move,
        "Move a replica to another node. It goes on by itself.",
        body="Move",
        answers=((200, "The shard is there already.", "Moving"), (202, "Under way.", "Moving")),
        errors=(400, 404, 501, 503, 504),
    ),
    Operation(
        "GET",
        "/v1/routes",
        "routes",
        cluster.routes,
        "What a client routes by.",
        answers=((200, "", "Routes"),),
        grant=NAME,
    ),
    Operation(
        "GET",
        "/v1/keys/{key}/explain",
        "explain",
        cluster.explain,
        "Where a key lives and why.",
        answers=((200, "", "Explained"),),
        grant="read",
    ),
    Operation(
        "POST",
        "/v1/backup",
        "backup",
        backup.begin,
        "Revisions of all shards that tear no transaction: read each shard's keys at its own.",
        answers=((200, "", "Cut"),),
    ),
    Operation(
        "GET",
        "/v1/backup/{shard}",
        "backup_page",
        backup.page,
        "Keys of one shard at a revision, with all that is their own; in JSON bytes are base64.",
        (
            _CUT,
            Parameter("after", "bytes", "Go on behind this key, the next of the page before."),
        ),
        answers=((200, "", "BackupPage"),),
        errors=(400, 404, 410, 503, 504),
    ),
    Operation(
        "PUT",
        "/v1/backup/{shard}/keepalive",
        "backup_keepalive",
        backup.keepalive,
        "Keep a revision of the shard readable for two more minutes.",
        (_CUT,),
        answers=((200, "It is kept for `ttl_ms`.", "object"),),
        errors=(400, 404, 410, 501, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/restore",
        "restore",
        restore.restore,
        "A step of filling an empty store: begin, leases, keys, end, abort. MessagePack only.",
        body="Restore",
        errors=(400, 404, 413, 501, 503, 504, 507),
    ),
    Operation(
        "GET",
        "/v1/auth",
        "auth",
        access.auth,
        "Whether requests need a name, who may change that, and what this node refused or would have.",
        answers=((200, "", "Auth"),),
        errors=(501, 503, 504),
    ),
    Operation(
        "PUT",
        "/v1/auth",
        "auth_put",
        access.auth_put,
        "Say whether requests need a name: on, observe (refuse nothing, and tell who would be "
        "refused) or off.",
        body="SetAuth",
        answers=((200, "", "Auth"),),
        errors=(400, 409, 415, 501, 503, 504),
    ),
    Operation(
        "GET",
        "/v1/users",
        "users",
        access.users,
        "All users.",
        answers=((200, "", "Users"),),
        errors=(501, 503, 504),
    ),
    Operation(
        "GET",
        "/v1/users/{name}",
        "user",
        access.user_get,
        "A user: its roles, and the ids of its tokens.",
        answers=((200, "", "User"),),
        errors=(404, 501, 503, 504),
    ),
    Operation(
        "PUT",
        "/v1/users/{name}",
        "user_put",
        access.user_put,
        "Make a user, or give it other roles. In force on all nodes within a second.",
        body="SetUser",
        answers=((200, "", "User"),),
        errors=(400, 404, 409, 413, 415, 501, 503, 504),
    ),
    Operation(
        "POST",
        "/v1/users/{name}",
        "user_tokens",
        access.user_post,
        "Add tokens to a user. Their makers keep them: the cluster is given a SHA-256.",
        body="AddTokens",
        answers=((200, "", "User"),),
        errors=(400, 404, 413, 415, 501, 503, 504),
    ),
    Operation(
        "DELETE",
        "/v1/users/{name}",
        "user_delete",
        access.user_delete,
        "Remove a user, or one of its tokens. The last administrator stays.",
        (Parameter("token", "string", "Remove only the token of this id."),),
        answers=((200, "", "AccessGone"),),
        errors=(400, 404, 409, 501, 503, 504),
    ),
    Operation(
        "GET",
        "/v1/roles",
        "roles",
        access.roles,
        "All roles.",
        answers=((200, "", "Roles"),),
        errors=(501, 503, 504),
    ),
    Operation(
        "GET",
        "/v1/roles/{name}",
        "role",
        access.role_get,
        "A role: its grants, and who holds it.",
        answers=((200, "", "Role"),),
        errors=(404, 501, 503, 504),
    ),
    Operation(
        "PUT",
        "/v1/roles/{name}",
        "role_put",
        access.role_put,
        "Write a role: a list of grants.",
        body="SetRole",
        answers=((200, "", "Role"),),
        errors=(400, 409, 413, 415, 501, 503, 504),
    ),
    Operation(
        "DELETE",
        "/v1/roles/{name}",
        "role_delete",
        access.role_delete,
        "Remove a role that nobody holds.",
        answers=((200, "", "AccessGone"),),
        errors=(409, 501, 503, 504),
    ),
    Operation(
        "GET",
        "/v1/info",
        "info",
        ops.info,
        "Limits and version.",
        answers=((200, "", "Info"),),
        grant=NAME,
    ),
    Operation(
        "GET",
        "/livez",
        "livez",
        ops.livez,
        "Whether the process works.",
        (_VERBOSE,),
        answers=_HEALTHY,
        errors=(503,),
        grant=NOTHING,
    ),
    Operation(
        "GET",
        "/readyz",
        "readyz",
        ops.readyz,
        "Whether the node serves.",
        (_VERBOSE,),
        answers=_HEALTHY,
        errors=(503,),
        grant=NOTHING,
    ),
    Operation(
        "GET",
        "/metrics",
        "metrics",
        ops.metrics,
        "For Prometheus.",
        answers=((200, "Metrics.", "text"),),
        errors=(),
        grant="metrics",
    ),
    Operation(
        "GET",
        "/",
        "index",
        ops.index,
        "A page for people.",
        answers=((200, "HTML.", "html"),),
        errors=(),
        grant=NAME,
    ),
)


def _body(name: str | None) -> Any:
    if name in (None, "value"):
        return name and new.VALUE
    if name in ("text", "html"):
        return {"text/plain" if name == "text" else "text/html": str}
    return Annotated[Any, Meta(extra_json_schema={"$ref": f"#/components/schemas/{name}"})]


def routes(port: Any) -> list[new.Route]:
    context = port.context = Context(port.service.backend, port.metrics)

    def route(old: Operation) -> new.Route:
        def handler(exchange: Any, *arguments: str) -> None:
            request = exchange.request
            for name in ("caller", "id", "route", "shard", "started_s"):
                setattr(request, name, getattr(exchange, name))
            assert old.handler is not None
            try:
                if exchange.caller.is_observed and old.grant in ("admin", "limit", "experiment", "metrics"):
                    exchange.caller.use(old.grant) if exchange.caller.name else None
                old.handler(context, request, *arguments, exchange.query)
            finally:
                exchange.shard = request.shard

        limit = ""
        if old.name == "cached_put":
            limit = "value_bytes_max"
        elif old.path.startswith(
            ("/v1/restore", "/v1/leases/keepalive", "/v1/limits/", "/v1/experiments/", "/v1/caches/")
        ):
            limit = "batch_bytes_max"
        answers = {status: (text, _body(name)) for status, text, name in old.answers}
        return new.Route(
            old.method,
            old.path,
            handler,
            old.name,
            old.text,
            old.grant,
            old.parameters,
            old.headers,
            _body(old.body),
            False,
            limit,
            answers,
            old.errors,
            old.path.startswith("/v1/caches/"),
        )

    return [route(each) for each in OPERATIONS]
