"""Hand-written schemas of the routes in `legacy.py`."""

from __future__ import annotations

from typing import Any

import msgspec

from kvstore import units
from kvstore.access.directory import MODES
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
    own = _claim_schemas()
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
