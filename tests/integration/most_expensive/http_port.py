"""The most expensive requests of the HTTP port."""

import json
import re
import time
from contextlib import closing, contextmanager
from functools import cache
from http.client import HTTPConnection
from itertools import count, cycle, islice
from urllib.parse import quote, urlencode

import msgpack
import msgspec
import redis

from kvstore.backup_format.undo import CHANGES_MAX, MEMBERS_MAX
from kvstore.base.config.settings import MIB
from kvstore.extensions.limits.policies import OWN_LIMITS_MAX
from kvstore.rules.access import directory
from kvstore.rules.experiments import document
from kvstore.rules.limits import policy
from kvstore.service.coordination import leases
from kvstore.service.coordination.schedules import LISTED_MAX, NAME_CHARS_MAX
from kvstore.service.keys import watch
from kvstore.store.etcd.tree import PARTS_MAX
from kvstore.store.locks import ops as locks
from kvstore.store.queues.ops import ITEMS_MAX, NAME_BYTES_MAX
from tests.integration.most_expensive.nodes import DEFAULTS, SHARDS, VALUE, WAIT_S, Cases, pieces
from tests.support.api_node import ApiNode
from tests.support.redis_nodes import url_of

LIMITS = DEFAULTS.limits
ESCAPED = b"\1" * MIB
"""Six times as long in JSON."""
IN_A_BODY = LIMITS.batch_bytes_max // MIB - 1
IN_AN_ANSWER = LIMITS.answer_bytes_max // MIB + 8
IN_A_REDIS_COMMAND = DEFAULTS.redis.write_bytes_max // MIB - 1
PREFIX = "{a}/"
"""All large values are in one shard."""
PACKED = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
JSON = {"Accept": "application/json"}

CASES = Cases()
EXEMPT = {
    "node_add node_remove node_drain shard_move rebuild": "needs another node or a damaged replica; the data "
    "then moves as files, in chunks of `snapshot.chunk_bytes`",
    "cluster_plan": "reads only the cluster map",
    "node_can_stop": "reads only the status reports, as `nodes` does",
    "recover": "needs a lost majority",
    "switchover_source switchover_target step_source step_target": "they need a standby, and read or write "
    "one small record in each shard",
    "mirror promote": "a cluster can be a standby only once; a step is one body of `batch_bytes_max`, and an "
    "op drains 8 MiB at most",
}


@cache
def routes():
    return {route.name: route for route in ApiNode().api.routes}


class Http:
    def __init__(self, nodes):
        self.nodes = nodes

    def close(self):
        """Each request has closed its own connection."""

    @contextmanager
    def open(self, name, *arguments, body=None, headers=None, **query):
        """Sends a request to the route with this name, and yields the response unread."""
        route, rest = routes()[name], iter(arguments)
        path = re.sub(r"\{\w+\}", lambda _: quote(str(next(rest))), route.path)
        if body is not None and not isinstance(body, bytes):
            body, headers = msgspec.msgpack.encode(body), PACKED | (headers or {})
        self.nodes.sent.add(name)
        with closing(HTTPConnection(self.nodes.cluster.client[self.nodes.asked], timeout=WAIT_S)) as link:
            link.request(route.method, path + f"?{urlencode(query, True)}" * bool(query), body, headers or {})
            with link.getresponse() as response:
                yield response

    def __call__(self, name, *arguments, refused=None, **request):
        """Returns the decoded answer. The request, or some of its operations, must be refused by the limit
        `refused`, and by no other."""
        with self.open(name, *arguments, **request) as response:
            media, answer = response.headers.get("Content-Type", ""), response.read()
        if "msgpack" in media:
            answer = msgspec.msgpack.decode(answer)
        elif "json" in media:
            answer = msgspec.json.decode(answer)
        results = answer.get("results", ()) if isinstance(answer, dict) else ()
        failed = [answer] if response.status >= 400 else [each for each in results if "code" in each]
        assert {each.get("limit", "?") for each in failed} == {refused} - {None}, f"{name}: {failed[:1]}"
        self.nodes.refusals |= {refused} - {None}
        return answer

    def get_escaped(self, name, *arguments):
        """Sends a batch that gets the key `escaped` again and again. Its answer is too long to keep."""
        count = self.nodes.size.other_values
        body = {"ops": ops("get", ["escaped"] * count)}
        with self.open(name, *arguments, body=body, headers=JSON) as response:
            end = b""
            while piece := response.read(MIB):
                end = end[-1000:] + piece[-1000:]
        assert (b"answer_bytes_max" if count > IN_AN_ANSWER else b"\\u0001") in end

    def stream(self, name, **request):
        """Yields the start of each line."""
        with self.open(name, **request) as response:
            assert response.status == 200, response.read()
            while line := response.readline():
                yield line[:40]

    def keys(self):
        """The keys of the large values. They belong to the lease `large`, and are all that `PREFIX` has."""

        def fill(count):
            self("range_delete", prefix=PREFIX, confirm="*")  # An earlier case may have replaced more keys.
            with self.open("lease_grant", body={"id": "large", "ttl": "24h"}) as response:
                assert response.status in (200, 201, 412)
            return self.put_all(count, lambda: {"lease": "large"})

        return self.nodes.stock("keys", fill)

    def use_up_keys(self):
        keys = self.keys()
        del self.nodes.stocks["keys"]
        return keys

    def put_all(self, count, options, prefix=PREFIX):
        keys = [f"{prefix}{number:04}" for number in range(count)]
        for some in pieces(keys, IN_A_BODY):
            self("batch", body={"ops": ops("put", some, value=VALUE, **options())})
        return keys

    def wait_until_gone(self, prefix=PREFIX):
        def is_gone():
            return not self("scan", prefix=prefix, keys_only=1, limit=1)["items"]

        self.nodes.cluster.wait_until(is_gone, WAIT_S, "keys are left", pause_s=0.2)


def ops(op, keys, **fields):
    return [{"op": op, "key": key, **fields} for key in keys]


def repeated(items, count):
    return list(islice(cycle(items), count))


# ---- requests that leave the large values as they are


@CASES.add("get", "put", "delete", "incr", "touch", "explain", "deletion")
def one_key(http):
    key = "k" * LIMITS.key_bytes_max
    for _ in range(2):
        revision = http("put", key, body=ESCAPED, prev=1)["revision"]
    assert http("get", key, revision=revision - 1) == ESCAPED
    http("explain", key)
    http("touch", key, body={"ttl": "1h"})
    with http.open("incr", key, op="incr") as response:
        assert json.load(response)["code"] == "not-a-number"
    assert http("delete", key, prev=1)["deleted"] == 1
    assert http("deletion", key=key)["revision"] > revision


@CASES.add("scan")
def scans(http):
    keys = http.keys()
    assert http("scan", prefix=PREFIX, limit=len(keys), order="desc")["items"]
    assert len(http("scan", prefix=PREFIX, keys_only=1, with_ttl=1)["items"]) > 1
    assert http("scan", prefix=PREFIX, count_only=1)["count"] == len(keys)
    lines = list(http.stream("scan", prefix=PREFIX, headers={"Accept": "application/x-ndjson"}))
    assert len(lines) == len(keys) + 1
    assert b'"end"' in lines[-1]


@CASES.add("batch")
def batch_of_gets(http):
    keys = repeated(http.keys(), LIMITS.batch_ops_max)
    http("put", "escaped", body=ESCAPED)
    revision = http("put", PREFIX, body=b"")["revision"]
    http("batch", body={"ops": ops("get", keys)}, refused="answer_bytes_max")
    http("batch", body={"ops": ops("get", keys, revision=revision)}, refused="answer_bytes_max")
    http("batch", body={"ops": ops("get", keys)}, value_bytes=1, refused="answer_bytes_max")
    http.get_escaped("batch")
    http("delete", PREFIX)


def inner(method, target, body=None):
    return {"method": method, "target": target, "body": b"" if body is None else msgspec.json.encode(body)}


def send_together(http, requests):
    """Reads the answers of `/v1/requests` one by one. Each is a success or names a limit."""
    with http.open("requests", body={"requests": requests}) as response:
        answers = 0
        for _, status, _, body in msgpack.Unpacker(response, read_size=MIB, max_buffer_size=1 << 30):
            answers += 1
            if status >= 400:
                assert "limit" in json.loads(body), body
                http.nodes.refusals.add(json.loads(body)["limit"])
    assert answers == len(requests)


@CASES.add("requests")
def requests_that_read(http):
    keys = http.keys()
    send_together(http, [inner("GET", f"/v1/kv/{quote(key)}") for key in keys])
    few = keys[: http.nodes.size.other_values]
    send_together(http, [inner("POST", "/v1/txn", {"then": ops("get", [key] * 3)}) for key in few])
    batch = {"ops": ops("get", repeated(keys, 100))}
    send_together(http, [inner("POST", "/v1/batch", batch) for _ in few[::8]])
    http("put", "escaped", body=ESCAPED)
    send_together(http, [inner("POST", "/v1/batch", {"ops": ops("get", ["escaped"] * len(few))})])


@CASES.add("txn")
def transactions_that_read(http):
    keys = repeated(http.keys(), LIMITS.txn_ops_max - 1)
    compares = [{"key": key, "value": {"ne": "x"}} for key in keys]
    for then in (ops("get", ["none"]), ops("put", [PREFIX + "x"], value="x"), ops("put", ["{b}"], value="x")):
        http("txn", body={"if": compares, "then": then})
    http("delete", PREFIX + "x")
    http("txn", body={"then": ops("get", keys)}, refused="txn_read_bytes_max")
    http("txn", body={"then": ops("delete", sorted(set(keys)), prev=True)}, refused="shard_answer_bytes")


@CASES.add("backup", "backup_page", "backup_keepalive", "backup_release")
def backup(http):
    left = len(http.keys())
    for shard in http("backup", id="b")["shards"]:
        page = {"revision": shard["revision"]}
        while page.get("after", "") is not None:
            http("backup_keepalive", shard["id"], id="b", revision=shard["revision"])
            answer = http("backup_page", shard["id"], headers=PACKED, **page)
            page["after"], left = answer["next"], left - len(answer["items"])
        http("backup_release", shard["id"], id="b")
    assert left <= 0


@CASES.add("changes_cut", "changed_keys", "changed_leases", "followers", "report_follower", "retire_follower")
def changes(http):
    own = {"cluster_id": http("cluster")["id"]}
    before = {shard["id"]: shard["revision"] for shard in http("changes_cut", body=own)["shards"]}
    http("report_follower", "f", body=own | {"lag_ms": 0, "pins": list(before.items())})
    left = len(http.put_all(len(http.keys()), lambda: {"lease": "large"}))
    for shard in http("changes_cut", body=own)["shards"]:
        http("changed_leases", shard["id"], body=own)
        place = before[shard["id"]] + 1, 0
        while place is not None:
            body = own | {"revision": place[0], "ordinal": place[1], "until": shard["revision"]}
            answer = http("changed_keys", shard["id"], body=body)
            place, left = answer["next"], left - len(answer["items"])
    assert left <= 0
    assert http("followers")["followers"]
    http("retire_follower", "f")


@CASES.add("changes_history")
def history(http):
    points = [[shard, 1, 1] for shard in range(4096)]
    assert (
        len(http("changes_history", body={"cluster_id": http("cluster")["id"], "points": points})["diverged"])
        == 4096
    )


@CASES.add("shard_verify")
def verify(http):
    http.keys()
    for shard in http("shards")["shards"]:
        answer = {"run": None, "replicas": None}
        while answer["replicas"] is None:
            answer = http("shard_verify", shard["id"], body={"run": answer["run"]})
        assert {each["state"] for each in answer["replicas"]} == {"intact"}


@CASES.add("lease_grant", "lease_get", "lease_list", "lease_keepalive", "lease_keepalive_many")
def leases_with_large_keys(http):
    keys = http.keys()
    assert len(http("lease_get", "large", limit=leases.PAGE_ITEMS_MAX)["keys"]) == len(keys)
    http("lease_grant", body={"id": "l" * 64, "ttl": "24h"})
    http("lease_list", limit=leases.PAGE_ITEMS_MAX)
    http("lease_keepalive", "large")
    http("lease_keepalive_many", body={"leases": ["large"] * LIMITS.batch_ops_max})


REPORTS = (
    "cluster nodes shards routes overview activity info debug livez readyz metrics index console openapi"
    " overview_metrics"
)


@CASES.add(*REPORTS.split(), "audit", "shard", "console_file", "upgrade", "transfer")
def reports(http):
    http.keys()
    for name in (*REPORTS.split(), "upgrade"):
        http(name)
    http("audit", limit=1000)
    http("console_file", "main.js")
    http("transfer", 0, body={"to": http("shard", 0)["replicas"][0]["node"]})


@CASES.add("quotas", "quota_put", "quota_delete", "usage")
def quotas(http):
    http.keys()
    http(
        "quota_put",
        "all",
        body={"prefix": PREFIX, "max_keys": 1},
    )
    http("quotas")
    assert http("usage")["keys"]
    http("quota_delete", "all")


@CASES.add("cluster_set")
def split(http):
    http.keys()
    http("cluster_set", body={"shards": 2 * SHARDS})
    http.nodes.cluster.wait_until(
        lambda: http("cluster")["shards"] == 2 * SHARDS, WAIT_S, "the split has not ended", pause_s=0.5
    )


# ---- deletions


@CASES.add("txn", "watch")
def transaction_that_deletes_and_its_watches(http):
    """It puts the values again, because the earlier cases may have taken longer than the history lasts."""
    keys = http.use_up_keys()
    since = {"from": http("scan", prefix="none")["pos"], "prev": 1}
    http.put_all(len(keys), lambda: {"lease": "large"})
    for some in pieces(keys, LIMITS.txn_ops_max):
        http("txn", body={"then": ops("delete", some)})
    http.nodes.check()
    http.nodes.restart()
    http("put", PREFIX + "end", body=b"")
    # The first watch gets all values three times. The second must read past them.
    for watched, least in (
        ({"prefix": PREFIX}, 2 * len(keys)),
        ({"key": [PREFIX + "end", *map(str, range(watch.KEYS_MAX - 1))]}, 0),
    ):
        with closing(http.stream("watch", **since, **watched)) as lines:
            assert next(number for number, line in enumerate(lines) if b"/end" in line) > least
    http("delete", PREFIX + "end")


@CASES.add("txn")
def transaction_that_replaces_in_two_shards(http):
    others = [f"other/{number}" for number in range(8 * SHARDS)]
    for some in pieces(http.use_up_keys(), LIMITS.txn_ops_max - len(others)):
        assert len(http("txn", body={"then": ops("put", some + others, value="x")})["revisions"]) > 1


@CASES.add("batch")
def batch_that_replaces(http):
    keys = http.use_up_keys()
    refused = "answer_bytes_max" if len(keys) > IN_AN_ANSWER else None
    http("batch", body={"ops": ops("put", keys, value="x", prev=True)}, refused=refused)
    http("batch", body={"ops": ops("put", repeated(keys, LIMITS.batch_ops_max), value="x")})


@CASES.add("requests")
def requests_that_delete(http):
    send_together(http, [inner("DELETE", f"/v1/kv/{quote(key)}?prev=1") for key in http.use_up_keys()])


@CASES.add("range_delete")
def range_delete(http):
    keys = http.use_up_keys()
    assert http("range_delete", prefix=PREFIX, confirm="*")["deleted"] >= len(keys)


@CASES.add("lease_revoke")
def lease_that_is_revoked(http):
    http.use_up_keys()
    http("lease_revoke", "large")
    http.wait_until_gone()


@CASES.add("lease_grant")
def lease_that_expires(http):
    """If the lease ends before it has all its keys, a longer one is tried."""
    keys = [f"{{a}}lease/{number}" for number in range(http.nodes.size.other_values)]
    for ttl in (2, 20, 200):
        lease = http("lease_grant", body={"ttl": ttl})["lease"]
        for some in pieces(keys, IN_A_BODY):
            with http.open("batch", body={"ops": ops("put", some, value=VALUE, lease=lease)}) as response:
                response.read()
            with http.open("lease_keepalive", lease) as response:
                if response.status == 404:
                    break
        else:
            assert response.status == 200
            break
    http.wait_until_gone("{a}lease/")


@CASES.add("put")
def keys_that_expire_together(http):
    """On a slow machine some expire earlier, which costs less."""
    count = http.nodes.size.other_values
    end = time.monotonic() + count * http.nodes.size.nodes / 40
    http.put_all(count, lambda: {"ttl": max(0.1, round(end - time.monotonic(), 3))}, "{a}ttl/")
    http("put", "{a}ttl/", body=VALUE, ttl="100ms")
    http.wait_until_gone("{a}ttl/")


@CASES.add("reclaim")
def reclaim(http):
    http.keys()
    http("reclaim")


@CASES.add("restore", "restore_status", "etcd_import")
def imports(http):
    http("range_delete", start="\0", confirm="*")
    http.nodes.stocks.pop("keys", None)
    for lease in http("lease_list")["leases"]:
        http("lease_revoke", lease["lease"])
    step = {"id": http("restore", body={"step": "begin", "id": b"backup", "revision": 1 << 30})["id"]}
    words = http.nodes.size.words
    for rows in ([VALUE] * IN_A_BODY, [b""] * words):
        rows = [[b"r/%d" % number, value, None, None, None] for number, value in enumerate(rows)]
        http("restore", body=step | {"step": "keys", "rows": rows})
    http("restore", body=step | {"step": "end"})
    http("restore_status")
    for values in ([VALUE] * IN_A_BODY, [b""] * min(words, PARTS_MAX - 1)):
        items = [[b"%d" % number, value] for number, value in enumerate(values)]
        http("etcd_import", body={"items": items, "source_revision": 1 << 40})
        http("etcd_import", body={"items": [], "deletes": [key for key, _ in items]})


@CASES.add("undo", "etcd_undo", "etcd_lease", "redis_undo")
def undos(http):
    http("undo", prefix="u" * 1024)
    http("etcd_lease", "{etcd}" + "1" * 16)
    large = [{"key": b"undo/%d" % number, "value": b"\0" + VALUE} for number in range(IN_A_BODY)]
    http("etcd_undo", body={"changes": large})
    http("redis_undo", 14, body={"changes": large})
    members = [[b"m%d" % number, b""] for number in range(MEMBERS_MAX)]
    count = min(CHANGES_MAX, http.nodes.size.words // MEMBERS_MAX + 1)
    http("redis_undo", 14, body={"changes": [{"key": b"k", "stage": b"s", "members": members}] * count})
    with closing(redis.Redis.from_url(url_of(http.nodes.cluster, http.nodes.asked, 14))) as client:
        client.flushdb()


@CASES.add("redis_keys", "redis_value")
def redis_keys(http):
    with closing(redis.Redis.from_url(url_of(http.nodes.cluster, http.nodes.asked, 15))) as client:
        client.set("string", ESCAPED * IN_A_REDIS_COMMAND)
        client.xadd("stream", {f"{number:x}": "" for number in range(min(http.nodes.size.words, 30_000))})
        for _ in range(IN_A_REDIS_COMMAND + 2):
            client.rpush("list", ESCAPED)
        assert len(http("redis_keys", 15, match="*?" * 3 + "*" * 1000)["items"]) == 3
        for key in ("string", "stream", "list"):
            assert http("redis_value", 15, key=key)["type"] == key
            assert http("redis_value", 15, key=key, member=0)["type"] == key
        client.delete("string", "stream", "list")


# ---- locks and applications


@CASES.add(
    *(f"queue_{each}" for each in ("put", "take", "keepalive", "release", "ack", "info", "list")),
    *(f"queue_{each}" for each in ("peek", "dead", "retry", "discard", "delete")),
    *(f"queue_{each}" for each in ("put_many", "turn", "waiting", "running", "delayed", "cancel")),
)
def queues(http):
    name = "%" * NAME_BYTES_MAX
    for _ in range(http.nodes.size.other_values):
        http("queue_put", name, body=ESCAPED)
    for end in ("queue_release", "queue_ack"):
        token = http("queue_take", name, ttl="1h", headers=JSON)["token"]
        http("queue_keepalive", name, token)
        http(end, name, token)
    for end in ("queue_retry", "queue_discard"):
        for _ in range(5):
            http("queue_put", name, body=ESCAPED)
            token = http("queue_take", name, max_deliveries=1, headers=JSON)["token"]
            http("queue_release", name, token, error="e" * 2000)
        http("queue_dead", name, headers=JSON)
        http(end, name)
    for _ in range(5):
        http("queue_put", name, body=ESCAPED, delay="1h")
        http("queue_put", name, body=ESCAPED)
        [job] = http("queue_turn", name, body={"take": ITEMS_MAX, "ttl": "1h"}, headers=JSON)["jobs"]
    item = {"value": "v" * (DEFAULTS.limits.batch_bytes_max // ITEMS_MAX - 32)}
    http("queue_put_many", name, body={"items": [item] * ITEMS_MAX})
    http("queue_waiting", name, headers=JSON)
    http("queue_running", name, headers=JSON)
    http("queue_delayed", name, headers=JSON)
    http("queue_cancel", name, id=job["id"])
    http("queue_peek", name, headers=JSON)
    assert http("queue_info", name)["name"] in [each["name"] for each in http("queue_list")["queues"]]
    http("queue_delete", name, headers={"KV-Timeout": f"{WAIT_S}s"})


@CASES.add("schedule_put", "schedule_list", "schedule_delete")
def schedules(http):
    queue, names = "%" * NAME_BYTES_MAX, [f"{number:0{NAME_CHARS_MAX}}" for number in range(LISTED_MAX)]
    rarest = {
        "cron": "59 23 */28 2 MON#5",
        "timezone": "Europe/Berlin",
        "value": "v" * LIMITS.value_bytes_max,
    }
    for name in names:
        http("schedule_put", queue, name, body=rarest)
    assert len(http("schedule_list")["schedules"]) == LISTED_MAX
    for name in names:
        http("schedule_delete", queue, name)


@CASES.add("lock_free", "election_free")
@CASES.add(
    "lock", "lock_holder", "lock_keepalive", "unlock", "campaign", "election", "election_keepalive", "resign"
)
def locks_and_elections(http):
    name = "n" * (LIMITS.key_bytes_max - 20)
    for (take, show, keep, leave), body in (
        (("lock", "lock_holder", "lock_keepalive", "unlock"), {}),
        (("campaign", "election", "election_keepalive", "resign"), {"value": "v" * locks.VALUE_BYTES_MAX}),
    ):
        token = http(take, name, body={"ttl": "1h"} | body)["token"]
        http(show, name)
        http(keep, name, token)
        http(leave, name, token)
    permit = {"ttl": "1h", "permits": locks.PERMITS_MAX, "value": "\0" * locks.VALUE_BYTES_MAX}
    tokens = [http("lock", name, body=permit)["token"] for _ in range(locks.PERMITS_MAX)]
    holders = http("lock_holder", name, headers={"KV-Waiters": "1000"})["holders"]
    assert len(holders) == len(tokens)
    http("lock_free", name, fence=holders[-1]["fence"])
    for token in tokens[:-1]:
        http("unlock", name, token)
    http("election_free", name, fence=http("campaign", name, body={"ttl": "1h", "value": "v"})["fence"])


def document_count(http):
    return min(LIMITS.documents_bytes_max // MIB, max(1, http.nodes.size.other_values // 16))


@contextmanager
def documents(http, kind, listing, make):
    """Stores documents of nearly 1 MiB: as many as the limit allows, at the full size."""
    names = [f"d{number}" for number in range(document_count(http))]
    for name in names:
        body = msgspec.json.encode(make(name))
        assert 0.8 * MIB < len(body) <= MIB, len(body)
        http(f"{kind}_put", name, body=body)
    http(kind, names[0])
    http(listing)
    yield names
    for name in names:
        http(f"{kind}_delete", name)


@CASES.add(
    "limit_policy_put",
    "limit_policy",
    "limit_policies",
    "limit_policy_delete",
    "limit_check",
    "limit_peek",
    "limit_reset",
    "limit_allowance",
)
def rate_limits(http):
    def largest(name):
        endpoints = [f"GET /{name}/{number}/" + "*/a/" * 195 for number in range(policy.ENDPOINTS_MAX - 1)]
        rates = {f"user:{number}": 1000 + number for number in range(policy.RATES_MAX)}
        numbers = {"rate": 1000, "period": "hour", "algorithm": "token-bucket", "prefetch": 0.1}
        return {"by": "user", "endpoints": [*endpoints, f"GET /{name}"], "rates": rates} | numbers

    own = [
        {"name": f"l{n}", "subject": "s", "rate": policy.LOG_RATE_MAX, "period": "hour"}
        for n in range(OWN_LIMITS_MAX)
    ]
    users = range(min(LIMITS.checks_max, http.nodes.size.words // OWN_LIMITS_MAX))
    checks = [{"user": f"u{number}", "limits": own} for number in users]
    http("limit_check", body={"checks": checks})
    with documents(http, "limit_policy", "limit_policies", largest) as names:
        count = min(LIMITS.checks_max, LIMITS.check_patterns_max // policy.ENDPOINTS_MAX // len(names))
        http("limit_check", body={"checks": checks[:count]})
        caller = {"user": "u", "endpoint": f"GET /{names[0]}"}
        http("limit_check", body={"checks": [caller] * count})
        http("limit_peek", body=caller | {"limits": own})
        http("limit_allowance", body=caller | {"policy": names[0], "wanted": 1000})
        http("limit_reset", body={"policy": names[0], "subject": "user:u"})


@CASES.add("experiment_put", "experiment", "experiments", "experiment_delete", "evaluate", "evaluate_all")
def experiments(http):
    def of_short_values(name):
        values = (f"{number:x}" for number in count())
        rules = [{f"a{rule}": {"in": list(islice(values, document.VALUES_MAX))}} for rule in range(13)]
        return {"enabled": True, "target": rules}

    def of_a_large_value(name):
        return {"variants": {"a": {"weight": 1, "value": "v" * (MIB - 100)}}}

    http.nodes.cap_bytes += 10 * MIB * document_count(http)
    for make in (of_short_values, of_a_large_value):
        with documents(http, "experiment", "experiments", make) as names:
            context = msgspec.json.encode({"context": {"targetingKey": "u" * 16_000}})
            http("evaluate", names[0], body=context)
            assert len(http("evaluate_all", body=context)["flags"]) == len(names)


@CASES.add(
    "cache_put",
    "cache",
    "caches",
    "cache_delete",
    "cached_put",
    "cached_get",
    "cached_batch",
    "cached_delete",
)
def caches(http):
    http("cache_put", "c", body={"capacity": LIMITS.cache_bytes_max})
    keys = [f"k{number}" for number in range(min(http.nodes.size.values, 300))]
    for some in pieces(keys, IN_A_BODY):
        http("cached_batch", "c", body={"ops": ops("put", some, value=VALUE)})
    http("cached_put", "c", "escaped", body=ESCAPED)
    assert http("cached_get", "c", "escaped") == ESCAPED
    gets = {"ops": ops("get", ["escaped"] * LIMITS.batch_ops_max)}
    http("cached_batch", "c", body=gets, refused="answer_bytes_max")
    http.get_escaped("cached_batch", "c")
    http("cached_delete", "c", "escaped")
    http("cache", "c")
    http("caches")
    http("cache_delete", "c")


# ---- users


@CASES.add(
    "role_put",
    "role",
    "roles",
    "role_delete",
    "auth",
    "auth_put",
    "own_grants",
    "user_put",
    "user_tokens",
    "user_certificates",
    "user",
    "users",
    "user_delete",
)
def users_and_roles(http):
    grants = [f"read {number:050}" for number in range(directory.GRANTS_MAX)]
    roles = [f"r{number}" for number in range(directory.BYTES_MAX // len(json.dumps(grants)) - 1)]
    for role in roles:
        http("role_put", role, body={"grants": grants})
    http("user_put", "u", body={"roles": roles})
    http("user_tokens", "u", body={"tokens": {f"u.{number}": f"{number:064}" for number in range(500)}})
    http("user_certificates", "u", body={"certificates": [f"{number:064}" for number in range(10)]})
    http("auth_put", body={"mode": "off"})
    for name, *arguments in (
        ("auth",),
        ("own_grants",),
        ("users",),
        ("user", "u"),
        ("roles",),
        ("role", roles[0]),
    ):
        http(name, *arguments)
    http("user_delete", "u")
    for role in roles:
        http("role_delete", role)
