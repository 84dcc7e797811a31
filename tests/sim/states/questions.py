"""What `test_any_node.py` asks: the rows of the three ports, each also with every option that its route or
message declares. A question is a row and its options. In HTTP, a capitalized option is a header."""

import re
from functools import cache, partial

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
    # These go with KV-Session, or ask a node to refuse unless it leads.
    **{name: [] for name in ("KV-Sequence", "KV-Acked-Below", "KV-Attempt", "KV-Since", "KV-Epoch")},
}
"""The options for which one value of their kind is not enough."""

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
    **each("switchover_source switchover_target"),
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


def _first_page(h):
    h.key("2")
    return h.do("scan", prefix=h.key(), limit=1)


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


def _etcd_options(name):
    fields = METHODS[name.rstrip(",")].request.DESCRIPTOR.fields
    for field in fields[0].message_type.fields if name == "Watch" else fields:
        values = {field.TYPE_BOOL: True, field.TYPE_BYTES: b"row1", field.TYPE_STRING: "row"}
        if field.type != field.TYPE_MESSAGE:
            yield {field.name: [1] if field.name == "filters" else values.get(field.type, 1)}
