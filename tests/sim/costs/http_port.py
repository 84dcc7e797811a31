"""What the cost of each route of the HTTP port grows with.

`KEY` has the large value, and so have the first items of the queue `q`. Its other items and the keys of the
lease `l` are the `members`.
"""

import json
import re
from itertools import count
from urllib.parse import urlencode

from tests.sim.costs.meter import around, batched, numbered
from tests.support.api_node import ApiNode, Reply

KEY = "p/k"
NAMES = {"prefix": "p/", "limit": 5, "keys_only": 1}
HOUR = {"ttl": "1h"}
SCHEDULE = {"every": "1h", "value": "v"}
USER = {"user": "u"}
CONTEXT = {"context": {"targetingKey": "u"}}
POLICY = {"by": "user", "rate": 1000, "period": "hour", "algorithm": "token-bucket", "prefetch": 0.1}
DOCUMENTS = {
    "limit_policy": POLICY,
    "experiment": {"variants": {"a": 1}},
    "cache": {"capacity": "4MiB"},
}
LARGE_ITEMS = 30


def rows_of_lock(take, show, keep, leave, free):
    return {
        free: lambda h: h(free, name := h.held(take)[0], fence=h(show, name)["fence"]),
        take: lambda h: h.held(take),
        show: lambda h: h(show, h.held(take)[0]),
        keep: lambda h: h(keep, *h.held(take)),
        leave: lambda h: h(leave, *h.held(take)),
    }


def rows_of_document(kind, listing):
    def put(h):
        h(f"{kind}_put", "other", body=DOCUMENTS[kind])

    return {
        f"{kind}_put": put,
        f"{kind}_delete": lambda h: (put(h), h(f"{kind}_delete", "other")),
        kind: lambda h: h(kind, "d"),
        listing: lambda h: h(listing),
    }


ROWS = {
    "": {
        "get at an earlier revision": lambda h: h("get", KEY, revision=h.earlier),
        "watch": lambda h: h("watch", prefix="p/"),
        "put over a large value": lambda h: h("put", h.large(), body=b"v"),
        "delete": lambda h: h("delete", h.large()),
        "deletion": lambda h: (h("delete", key := h.large()), h("deletion", key=key)),
        "incr": lambda h: h("incr", "n", op="incr"),
        "explain": lambda h: h("explain", KEY),
        "scan of names": lambda h: h("scan", **NAMES, with_ttl=1),
        "scan of names, reversed": lambda h: h("scan", **NAMES, order="desc"),
        "scan that counts": lambda h: h("scan", prefix="p/", count_only=1),
        "range_delete": lambda h: h("range_delete", prefix=h.large(), confirm="*"),
        "batch": lambda h: h.apply("delete", [h.large()]),
        "txn": lambda h: h(
            "txn",
            body={"if": [{"key": KEY, "revision": {"gt": 0}}], "then": [{"op": "delete", "key": h.large()}]},
        ),
        "lease_grant": lambda h: h.lease(),
        "lease_list": lambda h: h("lease_list", limit=5),
        "lease_get": lambda h: h("lease_get", "l", limit=5),
        "lease_keepalive": lambda h: h("lease_keepalive", "l"),
        "lease_keepalive_many": lambda h: h("lease_keepalive_many", body={"leases": ["l"]}),
        "lease_revoke": lambda h: (h.large(lease=(lease := h.lease())), h("lease_revoke", lease)),
        **rows_of_lock("lock", "lock_holder", "lock_keepalive", "unlock", "lock_free"),
        **rows_of_lock("campaign", "election", "election_keepalive", "resign", "election_free"),
        "queue_put": lambda h: h("queue_put", "q", body=b"v"),
        "queue_put_many": lambda h: h("queue_put_many", "q", body={"items": [{"value": "v"}] * 2}),
        "queue_cancel": lambda h: h("queue_cancel", "q", id=h.take().partition("-")[0]),
        "queue_cancel of a waiting item": lambda h: h(
            "queue_cancel", "q", id=h("queue_put", "q", body=b"v")["id"]
        ),
        "queue_delayed": lambda h: (h("queue_put", "q", body=b"v", delay="1h"), h("queue_delayed", "q")),
        "schedule_put": lambda h: h("schedule_put", "q", "s", body=SCHEDULE),
        "schedule_list": lambda h: (h("schedule_put", "q", "s", body=SCHEDULE), h("schedule_list")),
        "schedule_delete": lambda h: (
            h("schedule_put", "q", "t", body=SCHEDULE),
            h("schedule_delete", "q", "t"),
        ),
        "queue_info": lambda h: h("queue_info", "q"),
        "queue_list": lambda h: h("queue_list"),
        "queue_ack": lambda h: h("queue_ack", "q", h.take()),
        "queue_release": lambda h: h("queue_release", "q", h.take()),
        "queue_keepalive": lambda h: h("queue_keepalive", "q", h.take()),
        "queue_retry": lambda h: h("queue_retry", h.with_dead_letter()),
        "queue_discard": lambda h: h("queue_discard", h.with_dead_letter()),
        "queue_delete": lambda h: (h("queue_put", "r", body=h.value), h("queue_delete", "r")),
        **rows_of_document("limit_policy", "limit_policies"),
        **rows_of_document("experiment", "experiments"),
        **rows_of_document("cache", "caches"),
        "limit_check": lambda h: h("limit_check", body=USER),
        "limit_peek": lambda h: h("limit_peek", body=USER),
        "limit_allowance": lambda h: h("limit_allowance", body=USER | {"policy": "d"}),
        "limit_reset": lambda h: h("limit_reset", body={"policy": "d", "subject": "user:u"}),
        "evaluate": lambda h: h("evaluate", "d", body=CONTEXT),
        "evaluate_all": lambda h: h("evaluate_all", body=CONTEXT),
        "cached_put": lambda h: h("cached_put", "d", "k", body=h.value),
        "cached_get": lambda h: h("cached_get", "d", "k"),
        "cached_batch": lambda h: h("cached_batch", "d", body={"ops": [{"op": "get", "key": "k"}]}),
        "cached_delete": lambda h: h("cached_delete", "d", "k"),
        "backup": lambda h: h("backup", id="b"),
        "backup_keepalive": lambda h: h("backup_keepalive", 0, id="b", revision=h.earlier),
        "backup_release": lambda h: h("backup_release", 0, id="b"),
        "changes_cut": lambda h: h("changes_cut", body={"cluster_id": h("cluster")["id"]}),
        "shard": lambda h: h("shard", 0),
        "overview_metrics": lambda h: h("overview_metrics"),
        **{
            name: lambda h, name=name: h(name)
            for name in ("cluster", "overview", "nodes", "shards", "routes", "activity", "readyz", "metrics")
        },
    },
    "reads:value": {
        "get": lambda h: h("get", KEY),
        "scan": lambda h: h("scan", prefix="p/", limit=5),
        "queue_take": lambda h: h.take(),
        "queue_turn": lambda h: h("queue_turn", "q", body=HOUR | {"ack": [h.take()], "take": 1}),
        "queue_running": lambda h: (h.take(), h("queue_running", "q")),
        "queue_waiting": lambda h: h("queue_waiting", "q"),
        "queue_peek": lambda h: h("queue_peek", "q"),
        "queue_dead": lambda h: h("queue_dead", h.with_dead_letter()),
        "changed_keys": lambda h: h.read_change(h("touch", KEY, body=HOUR)["revision"]),
        # With more than `FILTERED_MAX` watches, the node reads every change with its value.
        "touch": lambda h: h("touch", KEY, body=HOUR),
    },
    "reads:versions": {
        "watch that catches up": lambda h: h("watch", until=b"last", key="last", **{"from": h.position}),
    },
    "reads:value writes:value": {"put": lambda h: h.large()},
    "reads:keys": {"usage": lambda h: h("usage", prefix="p/")},
}
EXEMPT = {
    "info debug livez index console console_file openapi": "they use no keys",
    "auth auth_put own_grants users user user_put user_tokens user_delete roles role role_put role_delete "
    "user_certificates "
    "audit followers report_follower retire_follower quotas quota_delete changes_history switchover_source "
    "switchover_target node_can_stop cluster_plan transfer": "they use only the cluster's own records",
    "cluster_set upgrade reclaim recover node_add node_remove node_drain rebuild shard_move shard_verify "
    "quota_put promote step_source step_target": "they begin work on whole shards",
    "backup_page changed_leases restore restore_status mirror etcd_import undo etcd_undo etcd_lease "
    "redis_undo": "they are steps of a program that copies all data",
    "requests redis_keys redis_value": "they run other routes or Redis commands, which have rows",
}


def operations():
    return [route.name for route in ApiNode().api.routes]


class Caller:
    def __init__(self, node, size):
        self._node = node
        self._routes = {route.name: route for route in node.process.api.routes}
        self._numbers = count()
        self.value = b"v" * size.value
        for kind, body in DOCUMENTS.items():
            self(f"{kind}_put", "d", body=body)
        self._fill_queue(size)
        self("lease_grant", body=HOUR | {"id": "l"})
        self.apply("put", numbered("m/", size.members), value="v", lease="l")
        self.apply("put", numbered("p/o", size.keys) + around("p/", size.deleted), value="v", **HOUR)
        self.apply("put", numbered("p/p", size.keys), value="v")
        self.apply("delete", around("p/", size.deleted))
        self.earlier = self("put", KEY)["revision"]
        self.position = self("scan", prefix="none")["pos"]
        self.apply("put", [KEY] * size.versions, value="v")
        self("put", KEY, body=self.value)
        self("put", "last")
        for name in numbered("other/", size.subscribers):
            for kind in ("key", "prefix"):
                self._send("watch", **{kind: name})

    def _fill_queue(self, size):
        def enqueue(values):
            for some in batched(values, 50):
                self("txn", body={"then": [{"op": "enqueue", "queue": "q", "value": each} for each in some]})

        enqueue("v" * size.deleted)
        self("queue_delete", "q")
        for _ in range(LARGE_ITEMS):
            self("queue_put", "q", body=self.value)
        enqueue("v" * size.members)

    def __call__(self, name, *arguments, until=b"", **parts):
        """Returns the JSON of the answer, if any. Reads a stream until it contains `until`."""
        with self._node.measuring(name):
            request, reply = self._send(name, *arguments, **parts)
            if reply.stream:
                self._node.wait(lambda: until in b"".join(reply.stream.pieces))
                request.on_gone()
        return reply.content if reply.headers.get("Content-Type") == "application/json" else None

    def _send(self, name, *arguments, body=b"", **query):
        route, rest, reply = self._routes[name], iter(arguments), Reply()
        target = re.sub(r"\{\w+\}", lambda _: str(next(rest)), route.path) + f"?{urlencode(query)}"
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        request = ApiNode.request(route.method, target, reply, body)
        self._node.process.runtime.call_soon(self._node.process.api.handle, request)
        self._node.wait(lambda: reply.is_there)
        assert reply.status < 300, reply.body
        return request, reply

    def apply(self, op, keys, **fields):
        for some in batched(keys, 100):
            answer = self("batch", body={"ops": [{"op": op, "key": key, **fields} for key in some]})
            assert all(each["status"] < 300 for each in answer["results"])

    def large(self, **query):
        self("put", "p/z", body=self.value, **query)
        return "p/z"

    def lease(self):
        return self("lease_grant", body=HOUR)["lease"]

    def held(self, take):
        name = next(self._numbers)
        return name, self(take, name, body=HOUR | {"value": "v"})["token"]

    def take(self, **query):
        return self("queue_take", "q", **HOUR, **query)["token"]

    def with_dead_letter(self):
        self("queue_release", "q", self.take(max_deliveries=1))
        return "q"

    def read_change(self, revision):
        self(
            "changed_keys",
            0,
            body={"cluster_id": self("cluster")["id"], "revision": revision, "until": revision},
        )
