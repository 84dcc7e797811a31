"""The API as an OpenAPI 3.1 document, made from the table of routes."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import msgspec

from kvstore import units
from kvstore.access.directory import MODES
from kvstore.cache.entries import POLICIES
from kvstore.experiments.buckets import HASHES
from kvstore.http.messages import reason_of
from kvstore.limiter.policy import ALGORITHMS
from kvstore.ports.http.table import EACH, JOIN, NAME, NOTHING, Operation
from kvstore.service import cluster_state as view
from kvstore.wire import api

Schema = dict[str, Any]

_TEXT: Schema = {"type": "string"}
_BYTES: Schema = {"type": "string", "format": "binary"}
_COUNT: Schema = {"type": "integer", "minimum": 0}
_NUMBER: Schema = {"type": "integer"}
_BOUND: Schema = {"type": ["integer", "null"]}
_FLAG: Schema = {"type": "boolean"}
_DURATION: Schema = {
    "type": ["string", "number"],
    "pattern": f"^{units.DURATION.pattern}$",
    "description": "Like 750ms, 30s or 1m; a number is seconds.",
}
_STEP: Schema = {"type": "string", "enum": ["plan", "take", "settle", "open"]}
_TEXT_OR_NULL: Schema = {"type": ["string", "null"]}
_NODE_TEXTS = ("directory", "peer", "client", "host", "zone", "release")
_ANY_OBJECT: Schema = {"type": "object"}

_KINDS: dict[str, Schema] = {
    "bytes": {"type": "string", "description": "Percent-encoded bytes."},
    "duration": {"type": "string", "pattern": f"^{units.DURATION.pattern}$"},
    "integer": _COUNT,
}
_HEADERS: dict[str, Schema] = {
    "Idempotency-Key": {"type": "string", "pattern": f"^{api.KEY_HEADER.pattern}$"},
    "If-Match": {"type": "string", "pattern": r'^(\*|"[0-9]+")$'},
    "KV-Acked-Below": _COUNT,
    "KV-Attempt": {"type": "integer", "minimum": 1, "maximum": api.INT64_MAX},
    "KV-Epoch": _COUNT,
    "KV-Request-Id": {"type": "string", "pattern": f"^{api.REQUEST_ID.pattern}$"},
    "KV-Sequence": _COUNT,
    "KV-Session": {"type": "string", "pattern": f"^{api.SESSION.pattern}$"},
    "KV-Since": _COUNT,
    "KV-Timeout": _KINDS["duration"],
}


def _object(required: str = "", **properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": required.split()}


def _list(of: Schema) -> Schema:
    return {"type": "array", "items": of}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


_ITEM: Schema = {
    "key": _TEXT,
    "key_b64": _TEXT,
    "value": _TEXT,
    "value_b64": _TEXT,
    "revision": _COUNT,
    "create_revision": _COUNT,
    "version": _COUNT,
    "lease": {"type": ["string", "null"]},
    "content_type": _TEXT,
    "ttl_ms": {"type": ["integer", "null"]},
}
_REQUEST: Schema = {
    "method": _TEXT,
    "target": _TEXT,
    "headers": {"type": "object", "additionalProperties": _TEXT},
    "body": _BYTES,
}
_EVENTS = ["start", "put", "delete", "expire", "progress", "compacted", "end", "error"]


def _claim_schemas() -> dict[str, Schema]:
    """Of leases, locks and elections."""
    lease = {"lease": _TEXT, "ttl_ms": _COUNT}
    listed = lease | {"remaining_ms": _COUNT}
    kept = lease | {"status": _COUNT, "granted_ttl_ms": _COUNT, "code": _TEXT, "detail": _TEXT}
    claim = {"ttl": _DURATION, "wait": _DURATION, "value": _TEXT, "value_b64": _TEXT}
    holder = {"value": _TEXT, "value_b64": _TEXT, "fence": _COUNT, "ttl_ms": _COUNT, "waiting": _COUNT}
    return {
        "Grant": _object("ttl", ttl=_DURATION, id=_TEXT),
        "Lease": _object("lease ttl_ms", **lease, granted_ttl_ms=_COUNT),
        "Leases": _object(
            "leases next", leases=_list(_object("lease ttl_ms", **listed, owner=_TEXT)), next=_TEXT_OR_NULL
        ),
        "LeaseInfo": _object("lease ttl_ms remaining_ms keys more", **listed, keys=_list({}), more=_FLAG),
        "Keepalive": _object("leases", leases=_list(_TEXT)),
        "KeptLeases": _object("results", results=_list(_object("lease status", **kept))),
        "Revoked": _object("lease revoked", lease=_TEXT, revoked=_FLAG, pending_shards=_list(_COUNT)),
        "Claim": _object("ttl", **claim),
        "Candidacy": _object("ttl", **claim),
        "Claimed": _object("token fence ttl_ms", token=_TEXT, fence=_COUNT, ttl_ms=_COUNT),
        "Holder": _object("fence ttl_ms waiting", **holder),
        "Kept": _object("fence ttl_ms", fence=_COUNT, ttl_ms=_COUNT),
        "Released": _object("released", released=_FLAG),
    }


def _limit_schemas() -> dict[str, Schema]:
    """Of rate limits."""
    text_or_null: Schema = {"type": ["string", "null"]}
    caller = dict.fromkeys(("key", "ip", "endpoint", "tier"), text_or_null)
    caller |= {"user": {"type": ["string", "integer", "null"]}}
    period: Schema = {"type": ["string", "number"], "description": 'second, minute, hour, day or like "10s".'}
    rate: Schema = {"type": ["integer", "string", "null"]}
    algorithm: Schema = {"type": "string", "enum": list(ALGORITHMS)}
    numbers = {"rate": rate, "period": period, "algorithm": algorithm, "burst": _COUNT}
    own = _object("name subject rate", name=_TEXT, subject=_TEXT, revision=_COUNT, **numbers)
    check = caller | {"cost": {"type": "integer", "minimum": 1}, "limits": _list(own)}
    names: Schema = {"anyOf": [_TEXT, _list(_TEXT)]}
    counter = {"policy": _TEXT, "limit": _BOUND, "remaining": _BOUND, "count": _COUNT}
    counter |= dict.fromkeys(("reset_ms", "period_ms", "revision", "at_ms"), _COUNT)
    verdict = {"allowed": _FLAG, "policy": text_or_null, "retry_after_ms": _COUNT, "delay_ms": _COUNT}
    verdict |= {"at_ms": _BOUND, "limits": _list(_object("policy limit remaining reset_ms", **counter))}
    failed = {"status": _COUNT, "code": _TEXT, "detail": _TEXT, "retryable": _FLAG}
    return {
        "Check": _object("", **check, checks=_list(_object("", **check))),
        "Checked": _object("", **verdict, results=_list(_object("", **verdict, **failed))),
        "Peek": _object("", **check, policy=_TEXT, subject=names),
        "Reset": _object("subject", policy=_TEXT, name=_TEXT, subject=names),
        "ResetDone": _object("reset at_ms", reset=_FLAG, at_ms=_COUNT),
        "Allowance": _object("policy", **caller, policy=_TEXT, wanted=_COUNT, unused=_COUNT, at_ms=_COUNT),
        "Allowed": _object("granted ttl_ms", granted=_COUNT, ttl_ms=_COUNT, at_ms=_BOUND),
        "Policy": _object(
            "by rate",
            by=names,
            endpoints=names,
            **numbers,
            rates={"type": "object", "additionalProperties": rate},
            on_outage={"type": "string", "enum": ["open", "closed", "local"]},
            prefetch={"type": ["number", "string"]},
        ),
        "Policies": _object("policies", policies={"type": "object", "additionalProperties": _ref("Policy")}),
    }


def _experiment_schemas() -> dict[str, Schema]:
    weight: Schema = {"anyOf": [_COUNT, _object("weight", weight=_COUNT, value={})]}
    evaluated = _object(
        "key value variant reason",
        key=_TEXT,
        value={},
        variant=_TEXT,
        reason={"type": "string", "enum": ["SPLIT", "DEFAULT"]},
        metadata=_ANY_OBJECT,
    )
    return {
        "Experiment": _object(
            "variants",
            variants={"type": "object", "additionalProperties": weight},
            traffic={"type": ["string", "number"], "description": 'A share, like "20%" or 0.2.'},
            target={"type": "object", "additionalProperties": _ANY_OBJECT},
            hash={"type": "string", "enum": list(HASHES)},
        ),
        "Experiments": _object(
            "experiments", experiments={"type": "object", "additionalProperties": _ref("Experiment")}
        ),
        "Evaluate": _object("context", context=_ANY_OBJECT),
        "Evaluated": evaluated,
        "AllEvaluated": _object("flags", flags=_list(evaluated)),
        "NotEvaluated": _object("errorCode", key=_TEXT, errorCode=_TEXT, errorDetails=_TEXT),
    }


def _cache_schemas() -> dict[str, Schema]:
    definition: dict[str, Schema] = {
        "capacity": {"type": ["string", "integer"], "description": 'Bytes on each node, or like "64MiB".'},
        "policy": {"type": "string", "enum": list(POLICIES)},
        "ttl": _DURATION,
    }
    counts = dict.fromkeys(("entries", "bytes", "hits", "misses", "evictions"), _COUNT)
    op: dict[str, Schema] = {"op": {"type": "string", "enum": ["put", "get", "delete"]}}
    op |= dict.fromkeys(("key", "key_b64", "value", "value_b64", "content_type"), _TEXT)
    op |= {"ttl": _DURATION, "if_absent": _FLAG}
    result = dict.fromkeys(("value", "value_b64", "content_type", "code", "detail"), _TEXT)
    result |= {"status": _COUNT, "kept": _FLAG, "deleted": _COUNT, "retryable": _FLAG}
    return {
        "Cache": _object("capacity", **definition),
        "CountedCache": _object(" ".join(("capacity", *counts)), **definition, **counts),
        "Caches": _object("caches", caches={"type": "object", "additionalProperties": _ref("Cache")}),
        "Cached": _object("kept", kept=_FLAG),
        "CachedDeleted": _object("deleted", deleted=_COUNT),
        "CachedBatch": _object("ops", ops=_list(_object("op", **op))),
        "CachedResults": _object("results", results=_list(_object("status", **result))),
    }


def _txn_schemas(op: dict[str, Schema], result: dict[str, Schema]) -> dict[str, Schema]:
    numbers = _object(eq=_COUNT, ne=_COUNT, lt=_COUNT, le=_COUNT, gt=_COUNT, ge=_COUNT)
    texts = _object(eq=_TEXT, ne=_TEXT, lt=_TEXT, le=_TEXT, gt=_TEXT, ge=_TEXT)
    compare = dict.fromkeys(("revision", "version", "create_revision"), numbers)
    compare |= dict.fromkeys(("value", "value_b64"), texts) | {"key": _TEXT, "key_b64": _TEXT}
    compare["lease"] = _object(eq=_TEXT, ne=_TEXT)
    unconditional = {
        name: schema for name, schema in op.items() if name not in ("if_revision", "if_absent", "revision")
    }
    branch = _list(_object("op", **unconditional))
    lists = {"if": _list(_object("", **compare)), "then": branch, "else": branch}
    return {
        "Txn": {"type": "object", "properties": lists},
        "TxnResults": _object(
            "succeeded results revisions",
            succeeded=_FLAG,
            results=_list(_object("status", **result)),
            revision=_COUNT,
            revisions={"type": "object", "additionalProperties": _COUNT},
        ),
    }


def _schemas() -> dict[str, Schema]:
    item = _ITEM
    op: dict[str, Schema] = {"op": {"type": "string", "enum": ["put", "get", "delete", "incr"]}}
    op |= dict.fromkeys(("key", "key_b64", "value", "value_b64", "content_type", "lease"), _TEXT)
    op |= {"ttl": _DURATION, "revision": _COUNT, "by": _NUMBER, "min": _BOUND, "max": _BOUND}
    op |= {"if_revision": _COUNT, "if_absent": _FLAG, "prev": _FLAG}
    result = item | {"status": _COUNT, "created": _FLAG, "deleted": _COUNT, "prev": _ref("Item")}
    result |= {"value": {"type": ["string", "integer"], "description": "After incr the number."}}
    result |= {"code": _TEXT, "detail": _TEXT, "retryable": _FLAG, "current_revision": _COUNT}
    event = item | {"type": {"type": "string", "enum": _EVENTS}, "pos": _TEXT, "shard": _COUNT}
    event |= {"compacted": _COUNT, "prev": {"anyOf": [_ref("Item"), {"type": "null"}]}}
    check = {"name": _TEXT, "ok": _FLAG, "detail": _TEXT}
    schemas: dict[str, Schema] = {
        "Item": _object("revision", **item),
        "Written": _object(
            "revision version created", revision=_COUNT, version=_COUNT, created=_FLAG, prev=_ref("Item")
        ),
        "Deleted": _object("deleted revision", deleted=_COUNT, revision=_COUNT, prev=_ref("Item")),
        "RangeDeleted": _object("deleted", deleted=_COUNT),
        "Increment": _object(by=_NUMBER, min=_BOUND, max=_BOUND),
        "Incremented": _object("value revision", value=_NUMBER, revision=_COUNT),
        "Page": _object(
            "items next count pos", items=_list(_ref("Item")), next=_TEXT_OR_NULL, count=_COUNT, pos=_TEXT
        ),
        "Restore": _object("step", step=_TEXT, id=_BYTES, revision=_COUNT, rows=_list({"type": "array"})),
        "Cut": _object(
            "shards",
            shards=_list(_object("id revision clock_ms", id=_COUNT, revision=_COUNT, clock_ms=_COUNT)),
        ),
        "BackupPage": _object(
            "items next", items=_list({"type": "array"}), next={"type": ["string", "null"]}
        ),
        "Batch": _object("ops", ops=_list(_object("op", **op)), shards=_list(_COUNT)),
        "BatchResults": _object("results", results=_list(_object("status", **result))),
        "Requests": _object("requests", requests=_list(_object("method target", **_REQUEST))),
        "Answer": {
            "type": "array",
            "description": "Number of the request, status, header lines, body.",
            "prefixItems": [_COUNT, _COUNT, _BYTES, _BYTES],
        },
        "Transfer": _object("to", to=_TEXT),
        "Transferred": _object("shard to", shard=_COUNT, to=_TEXT, leader={"type": ["string", "null"]}),
        "NewNode": _object(
            "id",
            id=_TEXT,
            **dict.fromkeys(_NODE_TEXTS, _TEXT),
            weight={"type": "number"},
            feature_level=_COUNT,
        ),
        "Moves": _ref("MovesRow"),
        "AddedNode": _ref("AddedNodeRow"),
        "Move": _object("from to", **{"from": _TEXT, "to": _TEXT}),
        "Moving": _ref("MoveRow"),
        "Rebuild": _object("node", node=_TEXT),
        "Rebuilding": _ref("RebuildRow"),
        "Explained": _object("token shard", token=_TEXT, shard=_COUNT, key=_TEXT, hash_tag=_TEXT),
        "Info": _object("version limits", version=_TEXT, limits=_ANY_OBJECT),
        "Nodes": _object("nodes", nodes=_list(_ref("NodeRow"))),
        "Shards": _object("shards", shards=_list(_ref("ShardRow"))),
        "Shard": _ref("ShardRow"),
        "Cluster": _ref("ClusterRow"),
        "Upgraded": _ref("UpgradeRow"),
        "Recover": _object("", step=_STEP, dead=_list(_TEXT), revision=_COUNT),
        "Recovery": _ref("RecoveryRow"),
        "Event": _object("type", **event),
        "Health": _object(
            "status",
            status=_TEXT,
            checks=_list(_object("name ok", **check)),
            warnings=_list(_object("name detail", name=_TEXT, detail=_TEXT)),
        ),
        "object": _ANY_OBJECT,
        "Problem": _object(
            "type title status detail code retryable",
            type=_TEXT,
            title=_TEXT,
            status=_COUNT,
            detail=_TEXT,
            code=_TEXT,
            retryable=_FLAG,
        ),
    }
    rows = (
        view.ShardRow,
        view.NodeRow,
        view.AddedNodeRow,
        view.MovesRow,
        view.ClusterRow,
        view.Routes,
        view.MoveRow,
        view.RebuildRow,
        view.UpgradeRow,
        view.RecoveryRow,
    )
    _, described = msgspec.json.schema_components(rows, ref_template="#/components/schemas/{name}")
    for schema in described.values():
        # Some of them go by two names, and a title would make the two models of a generated client one.
        schema.pop("title", None)
    own = (
        _claim_schemas()
        | _limit_schemas()
        | _cache_schemas()
        | _experiment_schemas()
        | _txn_schemas(op, result)
    )
    own |= _access_schemas()
    return schemas | own | described


def _access_schemas() -> dict[str, Any]:
    names = _list(_TEXT)
    hashes = {"type": "object", "additionalProperties": {"type": "string", "pattern": "^[0-9a-f]{64}$"}}
    refused = _object(
        "missing count", **{"user": _TEXT_OR_NULL, "from": _TEXT, "missing": _TEXT, "count": _COUNT}
    )
    mode = {"type": "string", "enum": list(MODES)}
    return {
        "Auth": _object(
            "mode admins node refused",
            mode=mode,
            admins=names,
            node=_TEXT,
            refused=_list(refused),
            admin_made=_FLAG,
        ),
        "SetAuth": _object("mode", mode=mode, admin=_object("name tokens", name=_TEXT, tokens=hashes)),
        "User": _object("user roles tokens", user=_TEXT, roles=names, tokens=names),
        "Users": _object("users", users=_list(_ref("User"))),
        "SetUser": _object("roles", roles=names, tokens=hashes),
        "AddTokens": _object("tokens", tokens=hashes),
        "Role": _object("role grants users", role=_TEXT, grants=names, users=names),
        "Roles": _object("roles", roles=_list(_ref("Role"))),
        "SetRole": _object("grants", grants=names),
        "AccessGone": _ANY_OBJECT,
    }


def _answer(status: int, text: str, schema: str | None) -> dict[str, Any]:
    answer: dict[str, Any] = {
        "description": text or reason_of(status),
        "headers": {"KV-Request-Id": {"schema": _TEXT}},
    }
    if schema == "value":
        answer["content"] = _value_content()
    elif schema in ("text", "html"):
        answer["content"] = {"text/plain" if schema == "text" else "text/html": {"schema": _TEXT}}
    elif schema == "Event":
        lines = {"application/x-ndjson": {"schema": _ref(schema)}, "text/event-stream": {"schema": _TEXT}}
        answer["content"] = lines
    elif schema == "Answer":
        answer["content"] = {"application/msgpack": {"schema": _ref(schema)}}
    elif schema is not None:
        content = {"schema": _ref(schema)}
        answer["content"] = {"application/json": content, "application/msgpack": content}
    return answer


def _value_content() -> dict[str, Any]:
    """Generators of clients take the type literally: with `*/*` they send a value as JSON, quotes and all."""
    return {"application/octet-stream": {"schema": _BYTES}}


def _problem(status: int) -> dict[str, Any]:
    content = {"application/problem+json": {"schema": _ref("Problem")}}
    return {"description": reason_of(status), "content": content}


def _parameters(operation: Operation) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        for name in re.findall(r"\{(\w+)\}", operation.path)
    ]
    for parameter in operation.parameters:
        text = parameter.text if parameter.is_supported else parameter.text + " Not in this version: 501."
        schema = _KINDS.get(parameter.kind, {"type": parameter.kind})
        if parameter.choices:
            schema = {"type": "string", "enum": list(parameter.choices)}
        found.append({"name": parameter.name, "in": "query", "description": text, "schema": schema})
    for name in (*operation.headers, "KV-Timeout", "KV-Request-Id"):
        is_list = name == "If-Match" and operation.method == "GET"
        schema = _TEXT if is_list else _HEADERS.get(name, _TEXT)
        found.append({"name": name, "in": "header", "schema": schema})
    return found


def _operation(operation: Operation) -> dict[str, Any]:
    errors = {*operation.errors, 400} if operation.handler is not None else {400, 501}
    if operation.method == "POST":
        errors.add(403)  # from a page of another origin
    if operation.grant != NOTHING:
        errors |= {401, 403}
    answers = operation.answers if operation.handler is not None else ()
    described: dict[str, Any] = {
        "operationId": operation.name,
        "summary": operation.text,
        "parameters": _parameters(operation),
        "responses": {str(status): _answer(status, text, schema) for status, text, schema in answers}
        | {str(status): _problem(status) for status in sorted(errors)},
        "security": [] if operation.grant == NOTHING else [{"token": []}, {"password": []}, {}],
        "description": _needs(operation.grant),
    }
    if any(parameter.name == "redirect" for parameter in operation.parameters):
        described["responses"]["307"] = {
            "description": "The leader is at another address; only with redirect.",
            "headers": {"Location": {"schema": _TEXT}},
        }
    if operation.body == "value":
        described["requestBody"] = {
            "description": "Any content type; it is given back with the value.",
            "required": True,
            "content": _value_content(),
        }
    elif operation.body is not None:
        media = ("application/json", "application/msgpack")
        described["requestBody"] = {
            "required": operation.body != "Increment",
            "content": dict.fromkeys(
                media[1:] if operation.body == "Requests" else media, {"schema": _ref(operation.body)}
            ),
        }
    return described


def _needs(grant: str) -> str:
    words = {
        NOTHING: "Needs no name.",
        NAME: "Any user may, where requests need a name.",
        JOIN: "Needs the grant `admin`, or the node's join token, where requests need a name.",
        EACH: "Where requests need a name, each operation needs its own grants.",
    }
    return words.get(grant, f"Needs the grant `{grant}` where requests need a name.")


def document(operations: Iterable[Operation], version: str) -> bytes:
    paths: dict[str, dict[str, Any]] = {}
    for operation in operations:
        path = paths.setdefault(operation.path, {})
        path[operation.method.lower()] = _operation(operation)
        if operation.method == "GET":
            head = _operation(operation)
            head["operationId"] += "_head"
            for answer in head["responses"].values():
                answer.pop("content", None)
            path["head"] = head
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "kvstore",
                "version": version,
                "description": "A strongly consistent, sharded key-value store.",
                "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            },
            "servers": [{"url": "/"}],
            "paths": paths,
            "components": {
                "schemas": _schemas(),
                "securitySchemes": {
                    "token": {"type": "http", "scheme": "bearer"},
                    "password": {"type": "http", "scheme": "basic", "description": "The token as password."},
                },
            },
        }
    )
