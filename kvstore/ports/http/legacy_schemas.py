"""Hand-written schemas of the routes in `legacy.py`."""

from __future__ import annotations

from typing import Any

import msgspec

from kvstore import units
from kvstore.access.directory import MODES
from kvstore.cache.entries import POLICIES
from kvstore.experiments.buckets import HASHES
from kvstore.limiter.policy import ALGORITHMS
from kvstore.service import cluster_state as view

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


def _object(required: str = "", **properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": required.split()}


def _list(of: Schema) -> Schema:
    return {"type": "array", "items": of}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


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


def legacy_schemas() -> dict[str, Schema]:
    check = {"name": _TEXT, "ok": _FLAG, "detail": _TEXT}
    schemas: dict[str, Schema] = {
        "Restore": _object("step", step=_TEXT, id=_BYTES, revision=_COUNT, rows=_list({"type": "array"})),
        "Cut": _object(
            "shards",
            shards=_list(_object("id revision clock_ms", id=_COUNT, revision=_COUNT, clock_ms=_COUNT)),
        ),
        "BackupPage": _object(
            "items next", items=_list({"type": "array"}), next={"type": ["string", "null"]}
        ),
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
        "Health": _object(
            "status",
            status=_TEXT,
            checks=_list(_object("name ok", **check)),
            warnings=_list(_object("name detail", name=_TEXT, detail=_TEXT)),
        ),
        "object": _ANY_OBJECT,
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
    own = _claim_schemas() | _limit_schemas() | _cache_schemas() | _experiment_schemas()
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
