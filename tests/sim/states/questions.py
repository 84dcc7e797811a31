"""What `test_any_node.py` asks: the rows of the three ports, each also with every option that its route or
message declares. A question is a row and its options. In HTTP, a capitalized option is a header, and one that
begins with a dot is a field of the body."""

import re
from functools import cache, partial
from typing import get_args

from msgspec.inspect import type_info

from kvstore.base.encoding.bodies import BatchOp
from kvstore.ports.etcd.api.methods import METHODS
from tests.sim.states import etcd_port, http_port, redis_port
from tests.sim.states.http_port import CLAIM, each
from tests.support.api_node import ApiNode

STALE = {"consistency": "stale"}
SESSION = {"KV-Session": "{name}", "KV-Sequence": "0"}
BY_KIND = {"boolean": "1", "integer": "1", "duration": "1h", "bytes": "row", "string": "row"}
BY_NAME = {
    "max_staleness": [STALE | {"max_staleness": bound} for bound in ("0s", "1s", "3600s")],
    "count_only": [{"count_only": "1"}, STALE | {"count_only": "1"}],
    "wait": [{"wait": wait, "If-None-Match": "*"} for wait in ("1s", "5500ms")],
    "If-Match": [{"If-Match": '"999999"'}],
    "If-None-Match": [{"If-None-Match": "*"}],
    "Idempotency-Key": [{"Idempotency-Key": "{name}"}],
    "KV-Session": [SESSION | {"KV-Acked-Below": "0", "KV-Cluster": "unknown"}],
    "Last-Event-ID": [{"Last-Event-ID": "row"}],
    "KV-Fill": [{"KV-Fill": "1"}],
    "KV-Partial": [{"KV-Partial": "1"}],
    "KV-Holder": [{"KV-Holder": "1"}],
    "KV-Waiters": [{"KV-Waiters": "5"}],
    "KV-Poll": [{"KV-Poll": "0", "Idempotency-Key": "{name}"}],
    # These go with KV-Session, or ask a node to refuse unless it leads.
    **{name: [] for name in ("KV-Sequence", "KV-Acked-Below", "KV-Attempt", "KV-Since", "KV-Epoch")},
}
"""The options for which one value of their kind is not enough."""
FIELDS = {
    **dict.fromkeys(("by", "min", "max", "cost", "permits", "max_deliveries", "unused", "at_ms"), 2),
    **dict.fromkeys(("if_revision", "revision", "lag_ms", "ordinal"), 1),
    **dict.fromkeys(("key", "tier"), "row"),
    "content_type": "text/plain",
    **dict.fromkeys(("if_absent", "prev", "ordered", "if_exists"), True),
    "ttl": "1h",
    "ip": "192.0.2.1",
    "endpoint": "/row",
    "if": [{"key": "row", "revision": {"eq": 0}}],
    "else": [{"op": "get", "key": "row"}],
}
"""A value for each optional field of a body."""
FIELDS_LEFT_OUT = {
    "then value wait ack take user policy wanted checks every": "rows have them",
    "value_b64 id limits name subject": "they stand in for a field that a row has, or that the node draws",
    "cron timezone": "they stand in for `every`",
    "shards format skip ahead since after at pins as_of": "clients fill them in from earlier answers",
    "read_count": "it only adds to the size of a transaction",
    "turn": "its answer depends on rivals; `test_turns.py` takes turns through every node",
    "user_put quota_put limit_policy_put cache_put experiment_put": "the body is stored as one record",
    "cluster_set node_add": "they change the cluster's shape",
}
"""Fields, or routes with all their fields, and the reasons."""
ROUTES_LEFT_OUT = {
    "debug index console console_file openapi": "they do not use the store",
    "requests": "it runs routes that have rows",
    "mirror promote step_source step_target recover restore": "they begin or end a state of the cluster",
    "auth_put reclaim undo": "they would change the answers to the other questions",
    "etcd_import etcd_undo redis_undo": "their bodies come from kvctl's copy of a whole key space",
    "shard_verify": "its answer is the progress of work in the background",
}
"""For etcd and Redis, `EXEMPT` of the port has the reasons. Of nested fields, only those of a batch's ops
are varied: the others reach their shard whole."""

MORE_HTTP = {
    "lock_holder of a free lock": lambda h: h("lock_holder", h.name),
    "lock that waits": lambda h: h("lock", h.held("lock")[0], body=CLAIM | {"wait": "5500ms"}),
    "queue_take that waits": lambda h: h("queue_take", h.name, wait="5500ms"),
    "get, refused": lambda h: h("get", h.key(), revision=999_999),
    "scan, continued": lambda h: h("scan", cursor=_first_page(h)["next"]),
    "watch, resumed": lambda h: h("watch", key=h.name, **{"from": _first_page(h)["pos"]}),
    "node_can_stop": lambda h: h("node_can_stop", "n3"),
    "etcd_lease": lambda h: h("etcd_lease", f"{1:016x}"),
    "redis_value": lambda h: h("redis_value", 0, key=h.name),
    "batch, with each option": lambda h: h("batch", body={"ops": _ops(h)}),
    "queue_turn, waiting": lambda h: h("queue_turn", h.name, body={"take": 1, "wait": "5500ms"}),
    "campaign, waiting": lambda h: h("campaign", h.held("campaign")[0], body=CLAIM | {"wait": "1s"}),
    "limit_check, of several": lambda h: h("limit_check", body={"checks": [h.limited(), {"user": "u"}]}),
    "user_certificates": lambda h: h("user_certificates", h.created("user"), body={"certificates": []}),
    "user_tokens": lambda h: h("user_tokens", h.created("user"), body={"tokens": {}}),
    **each("switchover_source switchover_target cluster_plan upgrade backup"),
    # These change nothing, or are refused, so that the cluster keeps its shape.
    "cluster_set, as it is": lambda h: h("cluster_set", body={"replication": 3}),
    "node_add, of a member": lambda h: h("node_add", body={"id": "n3"}),
    "node_remove, of a live node": lambda h: h("node_remove", "n4", dead=1),
    "node_drain, undone": lambda h: h("node_drain", "n3", undo=1),
    "transfer, refused": lambda h: h("transfer", 0, body={"to": "n4"}),
    "rebuild, refused": lambda h: h("rebuild", 0, body={"node": "n4"}),
    "shard_move, done": lambda h: h("shard_move", 0, body={"from": "n4", "to": "n3"}),
    **each("backup_page backup_keepalive", lambda h, name: h(name, 0, revision=1)),
    "restore_status": lambda h: h("restore_status"),
    "backup_release": lambda h: h("backup_release", 0, id=h.name),
    "changes_cut": lambda h: h("changes_cut", body=_own(h)),
    "changed_keys": lambda h: h("changed_keys", 0, body=_own(h) | {"revision": 1, "until": 3}),
    "changed_leases": lambda h: h("changed_leases", 0, body=_own(h)),
    "changes_history": lambda h: h("changes_history", body=_own(h) | {"points": []}),
    "report_follower": lambda h: h("report_follower", h.name, body=_own(h)),
    "retire_follower": lambda h: h("retire_follower", h.name),
}
MORE_REDIS = """
    info replication | info keyspace | set NEW v; wait 1 100 | set NEW v; wait 2 900 | waitaof 1 3 900
    blpop NEW 5.5 | xread block 5500 streams NEW $ | config|get notify-keyspace-events
    pubsub|channels NEW < subscribe NEW
"""
"""Redis declares no options. A command reaches its shard whole, and only waits depend on the node."""


@cache
def questions_of(port):
    rows = {label: row for group in port.ROWS.values() for label, row in group.items()}
    if port is redis_port:
        lines = re.split(r"\s*\n\s*| \| ", MORE_REDIS.strip())
        rows |= {line: partial(port.Caller.prepare, line=line) for line in lines}
    elif port is http_port:
        rows |= MORE_HTTP
    options_of = {http_port: _http_options, etcd_port: _etcd_options}.get(port, lambda _: ())
    return {
        label + "".join(f" {name}={value}" for name, value in options.items()): (row, options)
        for label, row in rows.items()
        for options in ({}, *options_of(label.split()[0]))
    }


def http_omissions():
    """The routes and the fields of bodies that have neither a question nor a reason to have none."""
    asked = {re.split("[ ,]", label)[0] for label in questions_of(http_port)}
    known = {*FIELDS, *" ".join(FIELDS_LEFT_OUT).split()}
    fields = {field for name in asked - known for field in _optional_fields(_routes()[name].body)}
    return (_routes().keys() ^ asked ^ {*" ".join(ROUTES_LEFT_OUT).split()}) | (fields - known)


def _first_page(h):
    h.key("2")
    return h.do("scan", prefix=h.key(), limit=1)


def _own(h):
    return {"cluster_id": h.do("cluster")["id"]}


def _ops(h):
    values, kinds = FIELDS | {"lease": h.lease()}, {kind: type_info(kind).tag for kind in get_args(BatchOp)}
    return [
        {"op": op, "key": h.name + op + name, name: values[name]} | ({"value": "v"} if op == "put" else {})
        for kind, op in kinds.items()
        for name in _optional_fields(kind)
        if not name.startswith(("key", "value"))
    ]


def _optional_fields(body):
    fields = getattr(type_info(body), "fields", ()) if isinstance(body, type) else ()
    return [field.encode_name for field in fields if not field.required]


@cache
def _routes():
    return {route.name: route for route in ApiNode().api.routes}


def _http_options(name):
    if name.endswith(","):  # The row itself adds an option to another row.
        return
    route = _routes()[name]
    for option in route.parameters:
        values = option.choices or [BY_KIND[option.kind]]
        yield from BY_NAME.get(option.name, [{option.name: value} for value in values])
    if name == "get":
        yield STALE | BY_NAME["If-Match"][0]
    for header in route.headers:
        yield from BY_NAME[header]
    yield from ({f".{field}": FIELDS[field]} for field in _optional_fields(route.body) if field in FIELDS)


def _etcd_options(name):
    fields = METHODS[name.rstrip(",")].request.DESCRIPTOR.fields
    for field in fields[0].message_type.fields if name == "Watch" else fields:
        values = {field.TYPE_BOOL: True, field.TYPE_BYTES: b"row1", field.TYPE_STRING: "row"}
        if field.type != field.TYPE_MESSAGE:
            yield {field.name: [1] if field.name == "filters" else values.get(field.type, 1)}
