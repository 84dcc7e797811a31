"""The rows of the HTTP port."""

import json
import re
from urllib.parse import urlencode

from tests.sim.costs.http_port import CONTEXT, DOCUMENTS, HOUR, operations  # noqa: F401 - for the test
from tests.sim.states.calls import PortCaller, outcome_in
from tests.sim.states.table import ADDS, CLAIMS, DOWN, FREES, LOCAL, MANAGES, OK, READS, VIEWS
from tests.support.api_node import ApiNode, Reply

OUTCOMES = dict.fromkeys(("no-leader", "not-ready", "unavailable", "timeout", "outcome-unknown"), DOWN)
SCHEDULE = {"every": "1h", "value": "v"}
CLAIM = HOUR | {"value": "v"}
BODIES = DOCUMENTS | {
    "limit_policy": DOCUMENTS["limit_policy"] | {"rate": 100_000},
    "user": {"roles": []},
    "role": {"grants": []},
}


def each(names, row=lambda h, name: h(name)):
    return {name: lambda h, name=name: row(h, name) for name in names.split()}


def creating(h, name):
    return h(name, h.name, body=h.body(name.removesuffix("_put")))


def of_created(h, name):
    return h(name, h.created(name.removesuffix("_delete")))


ROWS = {
    LOCAL: {
        "get, stale": lambda h: h("get", h.key(), consistency="stale"),
        "explain": lambda h: h("explain", h.name),
        "shard": lambda h: h("shard", 0),
        **each("overview overview_metrics"),
        **each("cluster nodes shards routes activity audit info livez metrics own_grants followers"),
    },
    LOCAL.but("switched away", DOWN).but("standby", DOWN): {
        "evaluate": lambda h: h("evaluate", h.created("experiment"), body=CONTEXT),
        "evaluate_all": lambda h: h("evaluate_all", body=CONTEXT),
    },
    READS: {
        "get": lambda h: h("get", h.key()),
        "deletion": lambda h: h("deletion", key=h.name),
        "batch that reads": lambda h: h("batch", body={"ops": h.ops("get")}),
        "lease_get": lambda h: h("lease_get", h.lease()),
        "lock_holder": lambda h: h("lock_holder", h.held("lock")[0]),
        "election": lambda h: h("election", h.held("campaign")[0]),
        "limit_peek": lambda h: h("limit_peek", body=h.limited()),
        "cached_put": lambda h: h("cached_put", h.created("cache"), "k"),
        "cached_batch": lambda h: h(
            "cached_batch", h.cached(), body={"ops": [{"op": "put", "key": "k", "value": "v"}]}
        ),
        "redis_keys": lambda h: h("redis_keys", 0),
        **each("cached_get cached_delete", lambda h, name: h(name, h.cached(), "k")),
        **each("scan watch queue_list schedule_list", lambda h, name: h(name, prefix=h.key())),
        **each(
            "queue_info queue_peek queue_waiting queue_running queue_delayed queue_dead",
            lambda h, name: h(name, h.queue()),
        ),
        **each("limit_policy experiment cache", of_created),
        **each("limit_policies experiments"),
    },
    READS.but("standby", OK): each("readyz"),
    READS.but("switched away", OK).but("standby", OK): {
        **each("user role", of_created),
        **each("usage lease_list caches users roles auth quotas"),
    },
    VIEWS: {
        "txn that reads": lambda h: h("txn", body={"then": h.ops("get")}),
    },
    FREES: {
        "delete": lambda h: h("delete", h.key()),
        "touch": lambda h: h("touch", h.key(), body=HOUR),
        "range_delete": lambda h: h("range_delete", prefix=h.key(), confirm="*"),
        "batch that deletes": lambda h: h("batch", body={"ops": h.ops("delete")}),
        "txn that deletes": lambda h: h("txn", body={"then": h.ops("delete")}),
        "txn that deletes in one shard": lambda h: h("txn", body={"then": h.ops("delete")[:1]}),
        "lease_keepalive_many": lambda h: h("lease_keepalive_many", body={"leases": [h.lease()]}),
        "queue_turn": lambda h: h("queue_turn", h.name, body={"ack": [h.job()["token"]], "take": 1}),
        "schedule_delete": lambda h: h("schedule_delete", h.name, h.scheduled()),
        "queue_cancel": lambda h: h("queue_cancel", h.name, id=h.job()["id"]),
        "limit_reset": lambda h: h(
            "limit_reset", body={"policy": h.created("limit_policy"), "subject": "user:u"}
        ),
        **each("lease_keepalive lease_revoke", lambda h, name: h(name, h.lease())),
        **each("lock_keepalive unlock", lambda h, name: h(name, *h.held("lock"))),
        "lock_free": lambda h: h("lock_free", h.name, fence=h.fence("lock")),
        "election_free": lambda h: h("election_free", h.name, fence=h.fence("campaign")),
        **each("election_keepalive resign", lambda h, name: h(name, *h.held("campaign"))),
        **each("queue_take queue_retry queue_discard queue_delete", lambda h, name: h(name, h.queue())),
        **each("queue_ack queue_release queue_keepalive", lambda h, name: h(name, h.name, h.job()["token"])),
        **each("limit_policy_delete experiment_delete cache_delete", of_created),
    },
    ADDS: {
        **each("put queue_put", lambda h, name: h(name, h.name, body="v")),
        "incr": lambda h: h("incr", h.name, op="incr"),
        "batch": lambda h: h("batch", body={"ops": h.ops("put", value="longer")}),
        "put, with a marker": lambda h: h("put", h.name, body="v", marker=f"0:{h.name}m"),
        "txn": lambda h: h("txn", body={"then": h.ops("put", value="longer")}),
        "schedule_put": lambda h: h("schedule_put", h.name, "s", body=SCHEDULE),
        "queue_put_many": lambda h: h("queue_put_many", h.name, body={"items": [{"value": "v"}]}),
    },
    CLAIMS: {
        "lease_grant": lambda h: h("lease_grant", body=HOUR),
        "limit_check": lambda h: h("limit_check", body=h.limited()),
        "limit_allowance": lambda h: h("limit_allowance", body=h.limited() | {"policy": h.name, "wanted": 5}),
        **each("lock campaign", lambda h, name: h(name, h.name, body=CLAIM)),
        **each("limit_policy_put experiment_put cache_put", creating),
    },
    MANAGES: {
        **each("user_put role_put quota_put", creating),
        **each("user_delete role_delete quota_delete", of_created),
    },
}
EXEMPT = {
    "debug index console console_file openapi": "they do not use the store",
    "requests redis_value etcd_lease": "they run routes, commands or methods that have rows",
    "cluster_plan": "it reads only the node's copy of the cluster map",
    "auth_put user_tokens user_certificates": "they write the same record as user_put",
    "cluster_set upgrade reclaim recover node_add node_remove node_drain node_can_stop transfer rebuild "
    "shard_move shard_verify promote switchover_source step_source switchover_target step_target": "they "
    "begin and end the states, and tests/sim/stories has them",
    "backup backup_page backup_keepalive backup_release restore undo mirror changes_cut changed_keys "
    "changed_leases changes_history report_follower retire_follower etcd_import etcd_undo redis_undo "
    "restore_status": "they are steps of kvctl's commands that copy all data",
}


class Caller(PortCaller):
    def __call__(self, name, *arguments, body=None, **query):
        rest = iter(arguments)
        [route] = [each for each in self._process.api.routes if each.name == name]
        path = re.sub(r"\{\w+\}", lambda _: str(next(rest)), route.path)

        def send():
            fields = {name[1:]: value for name, value in self.options.items() if name[0] == "."}
            content = fields | (body or {}) if fields else body
            sent = b"" if content is None else json.dumps(content).encode()
            headers = {name: value for name, value in self.options.items() if name[0].isupper()}
            more = {name: value for name, value in self.options.items() if name[0].islower()}
            reply = self.reply = Reply()
            request = ApiNode.request(route.method, f"{path}?{urlencode(more | query)}", reply, sent, headers)
            self._process.runtime.call_soon(self._process.api.handle, request)
            return lambda: _answer(reply) if reply.is_there else None

        return send

    def key(self, suffix=""):
        self.do("put", self.name + suffix)
        return self.name + suffix

    def ops(self, op, **fields):
        """For keys in two shards."""
        keys = (self._cluster.key_of_shard(shard, self.name).decode() for shard in (0, 1))
        return [{"op": op, "key": self.key(key.removeprefix(self.name)), **fields} for key in keys]

    def lease(self):
        return self.do("lease_grant", body=HOUR)["lease"]

    def held(self, take):
        return self.name, self.do(take, self.name, body=CLAIM)["token"]

    def fence(self, take):
        return self.do(take, self.name, body=CLAIM)["fence"]

    def queue(self):
        self.do("queue_put", self.name)
        return self.name

    def scheduled(self):
        self.do("schedule_put", self.name, "s", body=SCHEDULE)
        return "s"

    def job(self):
        return self.do("queue_take", self.queue(), **HOUR)

    def body(self, kind):
        return {"prefix": self.name, "max_keys": 9} if kind == "quota" else BODIES[kind]

    def created(self, kind):
        self.do(f"{kind}_put", self.name, body=self.body(kind))
        return self.name

    def cached(self):
        self.do("cached_put", self.created("cache"), "k")
        return self.name

    def limited(self):
        return {"user": self.created("limit_policy")}


def _answer(reply):
    is_json = "json" in reply.headers.get("Content-Type", "") and not reply.stream
    content = reply.content if is_json else {}
    for part in (content | {"status": reply.status}, *content.get("results", ())):
        # A cache loses its entries with its leader, so a miss is an answer.
        if part.get("status", 200) >= 300 and part.get("code") != "key-not-found":
            return outcome_in(part.get("code", str(part)), OUTCOMES), content
    return OK if content.get("complete", True) else DOWN, content
