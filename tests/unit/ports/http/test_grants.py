"""The grant that each route, and each operation within a route, needs when authentication is on."""

import json
from typing import Any, NamedTuple

import msgpack
import pytest

from kvstore.ports.http.routes import PUBLIC
from tests.support.api_node import ApiNode, Reply
from tests.support.shares import few
from tests.support.users import add_user, as_user, secured, settled

ANY_USER = "nothing but a name"
JSON = {"Content-Type": "application/json"}
PACKED = {"Content-Type": "application/msgpack"}


class Row(NamedTuple):
    """One request, the grant that it needs, and a similar grant that is not enough."""

    target: str
    grant: str
    neighbour: str | None = None
    content: Any = None
    is_packed: bool = False
    method: str | None = None


def plain(target: str, grant: str, content: Any = None) -> Row:
    return Row(target, grant, None, content)


OP = {"op": "put", "key": "app/1", "value": "v"}
BACKUP_ROUTES = {
    "lease_list": ("/v1/leases", None),
    "cluster": ("/v1/cluster", None),
    "backup": ("/v1/backup", None),
    "backup_page": ("/v1/backup/0?revision=0", None),
    "backup_keepalive": ("/v1/backup/0/keepalive?revision=0", None),
    "backup_release": ("/v1/backup/0/keepalive?id=b", None),
    "changes_cut": ("/v1/changes", {"cluster_id": ""}),
    "changed_keys": ("/v1/changes/0/keys", {"cluster_id": "", "revision": 1, "until": 1}),
    "changes_history": ("/v1/changes/history", {"cluster_id": "", "points": []}),
    "changed_leases": ("/v1/changes/0/leases", {"cluster_id": ""}),
    "followers": ("/v1/followers", None),
    "report_follower": ("/v1/followers/a", {"cluster_id": ""}),
    "restore_status": ("/v1/restore", None),
}
ADMIN_ROUTES = {
    "limit_policy_put": ("/v1/limits/policies/p", {"rate": 5, "period": "1m"}),
    "limit_policy_delete": ("/v1/limits/policies/p", None),
    "experiment_put": ("/v1/experiments/e", {"variants": {"a": 1, "b": 1}}),
    "experiment_delete": ("/v1/experiments/e", None),
    "caches": ("/v1/caches", None),
    "cache_put": ("/v1/caches/pages", {"capacity": "1MiB"}),
    "cache_delete": ("/v1/caches/pages", None),
    "quotas": ("/v1/quotas", None),
    "quota_put": ("/v1/quotas/q", {"prefix": "app/"}),
    "quota_delete": ("/v1/quotas/q", None),
    "usage": ("/v1/usage", None),
    "overview": ("/v1/overview", None),
    "overview_metrics": ("/v1/overview/metrics", None),
    "cluster_set": ("/v1/cluster", {"shards": 64}),
    "reclaim": ("/v1/cluster/reclaim?keep_history=1", None),
    "upgrade": ("/v1/cluster/upgrade", None),
    "recover": ("/v1/cluster/recover", {"step": "plan", "dead": ["n3"]}),
    "nodes": ("/v1/nodes", None),
    "node_add": ("/v1/nodes", {"id": "n9"}),
    "node_remove": ("/v1/nodes/n3", None),
    "cluster_plan": ("/v1/cluster/plan", None),
    "node_can_stop": ("/v1/nodes/n3/can-stop", None),
    "node_drain": ("/v1/nodes/n3/drain", None),
    "shards": ("/v1/shards", None),
    "shard": ("/v1/shards/0", None),
    "transfer": ("/v1/shards/0/transfer", {"to": "n2"}),
    "rebuild": ("/v1/shards/0/rebuild", {"node": "n2"}),
    "shard_verify": ("/v1/shards/0/verify", {}),
    "shard_move": ("/v1/shards/0/move", {"from": "n1", "to": "n2"}),
    "retire_follower": ("/v1/followers/a", None),
    "restore": ("/v1/restore", None),
    "mirror": ("/v1/mirror", None),
    "switchover_source": ("/v1/switchover/source", None),
    "switchover_target": ("/v1/switchover/target", None),
    "step_source": (
        "/v1/switchover/source",
        {"step": "close", "source_id": "5f", "target_id": "6f", "number": 1, "target": "lyon"},
    ),
    "step_target": (
        "/v1/switchover/target",
        {"step": "cancel", "source_id": "5f", "target_id": "6f", "number": 1},
    ),
    "promote": ("/v1/cluster/promote", None),
    "debug": ("/v1/debug", None),
    "auth": ("/v1/auth", None),
    "auth_put": ("/v1/auth", {"mode": "on"}),
    "users": ("/v1/users", None),
    "user": ("/v1/users/root", None),
    "user_put": ("/v1/users/new", {"roles": []}),
    "user_certificates": ("/v1/users/root/certificates", {"certificates": []}),
    "user_tokens": ("/v1/users/root", {"tokens": {}}),
    "user_delete": ("/v1/users/nobody", None),
    "roles": ("/v1/roles", None),
    "role": ("/v1/roles/root", None),
    "role_put": ("/v1/roles/new", {"grants": []}),
    "role_delete": ("/v1/roles/none", None),
}
ROWS: dict[str, Row] = {
    "get": Row("/v1/kv/app/1", "read app/", "read apq/"),
    "put": Row("/v1/kv/app/1", "write app/", "write apq/"),
    "delete": Row("/v1/kv/app/1", "write app/", "read app/"),
    "touch": Row("/v1/keys/app/1/touch", "write app/", "read app/", {"ttl": "5s"}),
    "deletion": Row("/v1/deletion?key=app/1", "read app/", "write app/"),
    "scan": Row("/v1/kv?prefix=app/", "read app/", "read app/1"),
    "range_delete": Row("/v1/kv?prefix=app/&confirm=*", "write app/", "write app/1"),
    "watch": Row("/v1/watch?prefix=app/", "read app/", "read app/1"),
    "explain": Row("/v1/keys/app/1/explain", "read app/", "read apq/"),
    "lock": Row("/v1/locks/app", "lock app", "lock apq", {"ttl": "5s"}),
    "lock_holder": Row("/v1/locks/app", "lock app", "lock apq"),
    "unlock": Row(f"/v1/locks/app/{'0' * 32}", "lock app", "lock apq"),
    "lock_keepalive": Row(f"/v1/locks/app/{'0' * 32}/keepalive", "lock app", "lock apq"),
    "campaign": Row("/v1/elections/app", "lock app", "lock apq", {"ttl": "5s", "value": "v"}),
    "election": Row("/v1/elections/app", "lock app", "lock apq"),
    "resign": Row(f"/v1/elections/app/{'0' * 32}", "lock app", "lock apq"),
    "election_keepalive": Row(f"/v1/elections/app/{'0' * 32}/keepalive", "lock app", "lock apq"),
    "lock_free": Row("/v1/locks/app?fence=1", "admin", "lock app"),
    "election_free": Row("/v1/elections/app?fence=1", "admin", "lock app"),
    "queue_put": Row("/v1/queues/app/items", "queue app", "queue apq"),
    "queue_take": Row("/v1/queues/app/take", "queue app", "lock app"),
    "queue_ack": Row("/v1/queues/app/1-00/ack", "queue app", "queue apq"),
    "queue_release": Row("/v1/queues/app/1-00/release", "queue app", "queue apq"),
    "queue_keepalive": Row("/v1/queues/app/1-00/keepalive", "queue app", "queue apq"),
    "queue_put_many": Row("/v1/queues/app/batch", "queue app", "queue apq", {"items": [{"value": "v"}]}),
    "queue_turn": Row("/v1/queues/app/turn", "queue app", "queue apq", {"take": 1}),
    "queue_running": Row("/v1/queues/app/running", "queue app", "queue apq"),
    "queue_waiting": Row("/v1/queues/app/waiting", "queue app", "queue apq"),
    "queue_delayed": Row("/v1/queues/app/delayed", "queue app", "queue apq"),
    "queue_cancel": Row("/v1/queues/app/cancel?id=1", "queue app", "queue apq"),
    "queue_peek": Row("/v1/queues/app/peek", "queue app", "queue apq"),
    "queue_dead": Row("/v1/queues/app/dead", "queue app", "queue apq"),
    "queue_retry": Row("/v1/queues/app/retry", "queue app", "queue apq"),
    "queue_discard": Row("/v1/queues/app/dead", "queue app", "queue apq"),
    "queue_info": Row("/v1/queues/app", "queue app", "read"),
    "queue_delete": Row("/v1/queues/app", "queue app", "write"),
    "queue_list": Row("/v1/queues?prefix=app", "queue app", "queue app/"),
    "schedule_put": Row("/v1/schedules/app/s", "queue app", "queue apq", {"every": "1h", "value": "v"}),
    "schedule_delete": Row("/v1/schedules/app/s", "queue app", "queue apq"),
    "schedule_list": Row("/v1/schedules?prefix=app", "queue app", "queue app/"),
    "limit_check": Row("/v1/limits/check", "limit", "experiment", {"user": "u"}),
    "limit_peek": Row("/v1/limits/peek", "limit", "experiment", {"user": "u"}),
    "limit_reset": Row("/v1/limits/reset", "limit", "experiment", {"name": "n", "subject": "s"}),
    "limit_allowance": Row("/v1/limits/allowances", "limit", "experiment", {"policy": "p", "user": "u"}),
    "limit_policies": Row("/v1/limits/policies", "limit", "experiment"),
    "limit_policy": Row("/v1/limits/policies/p", "limit", "experiment"),
    "experiments": Row("/v1/experiments", "experiment", "limit"),
    "experiment": Row("/v1/experiments/e", "experiment", "limit"),
    "evaluate": Row("/ofrep/v1/evaluate/flags/e", "experiment", "limit", {"context": {"targetingKey": "u"}}),
    "evaluate_all": Row(
        "/ofrep/v1/evaluate/flags", "experiment", "limit", {"context": {"targetingKey": "u"}}
    ),
    "cache": Row("/v1/caches/pages", "cache pages", "cache page"),
    "cached_batch": Row(
        "/v1/caches/pages", "cache pages", "cache page", {"ops": [{"op": "get", "key": "a"}]}
    ),
    "cached_get": Row("/v1/caches/pages/a", "cache pages", "cache page"),
    "cached_put": Row("/v1/caches/pages/a", "cache pages", "cache page"),
    "cached_delete": Row("/v1/caches/pages/a", "cache pages", "cache page"),
    "metrics": Row("/metrics", "metrics", "limit"),
    "txn": Row("/v1/txn", "write app/", "write apq/", {"then": [OP]}),
    "etcd_import": Row("/v1/etcd/import", "etcd-write a", "etcd-write b", {"items": [["YQ==", ""]]}),
    "undo": plain("/v1/undo", "admin"),
    "etcd_undo": Row("/v1/etcd/undo", "admin", "etcd-write a", {"changes": []}),
    "etcd_lease": plain("/v1/etcd/leases/%7Betcd%7D0000000000000001", "admin"),
    "redis_undo": Row("/v1/redis/3/undo", "admin", "redis 3", {"changes": []}),
    "redis_keys": Row("/v1/redis/3/keys", "redis 3", "redis 4"),
    "redis_value": Row("/v1/redis/3/value?key=a", "redis 3", "read"),
    # The operations of these routes are authorized one by one; see the tests below.
    "incr": Row("/v1/kv/app/1?op=incr", ANY_USER),
    "batch": Row("/v1/batch", ANY_USER, None, {"ops": [OP]}),
    "requests": Row(
        "/v1/requests",
        ANY_USER,
        None,
        {"requests": [{"method": "GET", "target": "/v1/kv/a"}]},
        is_packed=True,
    ),
    "lease_grant": plain("/v1/leases", ANY_USER, {"ttl": "10s"}),
    "lease_keepalive_many": plain("/v1/leases/keepalive", ANY_USER, {"leases": []}),
    "lease_get": plain("/v1/leases/x", ANY_USER),
    "lease_revoke": plain("/v1/leases/x", ANY_USER),
    "lease_keepalive": plain("/v1/leases/x/keepalive", ANY_USER),
    "routes": plain("/v1/routes", ANY_USER),
    "audit": plain("/v1/audit", "admin"),
    "activity": plain("/v1/activity", ANY_USER),
    "own_grants": plain("/v1/auth/self", ANY_USER),
    "info": plain("/v1/info", ANY_USER),
    "index": plain("/", ANY_USER),
    "openapi": plain("/v1/openapi.json", ANY_USER),
    "console": plain("/ui/", PUBLIC),
    "console_file": plain("/ui/main.js", PUBLIC),
    "livez": plain("/livez", PUBLIC),
    "readyz": plain("/readyz", PUBLIC),
    **{name: Row(target, "admin", "backup", content) for name, (target, content) in ADMIN_ROUTES.items()},
    **{name: Row(target, "backup", "read", content) for name, (target, content) in BACKUP_ROUTES.items()},
}
METHODS = {operation.name: operation.method for operation in ApiNode().api.routes} | {"openapi": "GET"}


def ask(node: ApiNode, name: str, user: str | None) -> Reply:
    row = ROWS[name]
    body = b"" if row.content is None else json.dumps(row.content).encode()
    headers = JSON
    if row.is_packed:
        body, headers = msgpack.packb(row.content), PACKED
    who = {} if user is None else as_user(user)
    return settled(node, node.ask(METHODS[name], row.target, body, headers, **who))


def test_every_route_has_a_row() -> None:
    assert set(ROWS) == set(METHODS)


@pytest.mark.parametrize("name", few(ROWS, 4))
def test_a_route_takes_its_grant_and_no_other(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    row = ROWS[name]
    # This node has no replica on which a Redis command could run.
    monkeypatch.setattr(
        "kvstore.ports.redis.service.origin.sender.Sender.run", lambda *call: call[3]([b"-TRYAGAIN\r\n"])
    )
    if row.grant == PUBLIC:
        assert ask(secured(), name, None).status == 200
        return
    node = secured(poor=[])
    nobody = ask(node, name, None)
    assert node.problem(nobody, 401, "unauthenticated")
    assert nobody.headers["WWW-Authenticate"].startswith("Bearer")
    if row.grant == ANY_USER:
        if name != "incr":
            assert ask(node, name, "poor").status not in (401, 403)
        return
    assert "grant" in node.problem(ask(node, name, "poor"), 403, "denied")
    if row.neighbour is not None:
        add_user(node, "near", row.neighbour, by="root")
        assert "grant" in node.problem(ask(node, name, "near"), 403, "denied")
    add_user(node, "rich", row.grant, by="root")
    assert ask(node, name, "rich").status not in (401, 403)


# ---- operations inside of requests ---------------------------------------------------------------

READ, WRITE = "read app/", "write app/"
BOTH = [READ, WRITE]
INSIDE: dict[str, tuple[dict[str, Any], list[str]]] = {
    "get": ({"op": "get", "key": "app/1"}, [READ]),
    "get of the past": ({"op": "get", "key": "app/1", "revision": 0}, [READ]),
    "put": (OP, [WRITE]),
    "put with ttl": (OP | {"ttl": "9s"}, [WRITE]),
    "put with prev": (OP | {"prev": True}, BOTH),
    "put if absent": (OP | {"if_absent": True}, BOTH),
    "put if revision": (OP | {"if_revision": 0}, BOTH),
    "delete": ({"op": "delete", "key": "app/1"}, [WRITE]),
    "delete with prev": ({"op": "delete", "key": "app/1", "prev": True}, BOTH),
    "delete if revision": ({"op": "delete", "key": "app/1", "if_revision": 0}, BOTH),
    "incr": ({"op": "incr", "key": "app/n"}, BOTH),
}


@pytest.mark.parametrize("name", few(INSIDE, 3))
def test_each_operation_of_a_batch_is_authorized_alone(name: str) -> None:
    op, grants = INSIDE[name]
    node = secured(rich=grants, near=[each.replace("app/", "apq/") for each in grants])
    free = {"op": "put", "key": "apq/1", "value": "v"}
    add_user(node, "rich", *grants, "write apq/1", by="root")
    results = node.ask_json("POST", "/v1/batch", {"ops": [free, op]}, **as_user("rich")).content["results"]
    assert 403 not in [each["status"] for each in results]
    for missing in grants:
        add_user(node, "poor", *[each for each in grants if each != missing], "write apq/1", by="root")
        results = node.ask_json("POST", "/v1/batch", {"ops": [free, op]}, **as_user("poor")).content[
            "results"
        ]
        assert results[0]["status"] in (200, 201)
        assert (results[1]["status"], results[1]["code"]) == (403, "denied")
        assert results[1]["grant"].startswith(missing)
    results = node.ask_json("POST", "/v1/batch", {"ops": [op]}, **as_user("near")).content["results"]
    assert results[0]["status"] == 403


@pytest.mark.parametrize("branch", few(["then", "else"], 1))
@pytest.mark.parametrize("name", [name for name in INSIDE if "if" not in name and "past" not in name])
def test_a_transaction_is_authorized_as_a_whole_with_both_branches(name: str, branch: str) -> None:
    op, grants = INSIDE[name]
    node = secured(rich=[*grants, "write apq/1"])
    free = {"op": "put", "key": "apq/1", "value": "v"}
    other = "else" if branch == "then" else "then"
    body = {branch: [op], other: [free]}
    assert node.ask_json("POST", "/v1/txn", body, **as_user("rich")).status == 200
    for missing in grants:
        add_user(node, "poor", *[each for each in grants if each != missing], "write apq/1", by="root")
        node.router.calls.clear()
        node.problem(node.ask_json("POST", "/v1/txn", body, **as_user("poor")), 403, "denied")
        assert not node.router.calls


@pytest.mark.parametrize("op", [{"op": "enqueue", "value": "v"}, {"op": "ack", "token": "1-" + "00" * 12}])
def test_a_queue_in_a_transaction_needs_its_grant(op: dict[str, str]) -> None:
    node = secured(poor=["write", "queue apq"], rich="queue app")
    body = {"else": [op | {"queue": "app"}]}
    node.problem(node.ask_json("POST", "/v1/txn", body, **as_user("poor")), 403, "denied")
    assert node.ask_json("POST", "/v1/txn", body, **as_user("rich")).status == 200


def test_a_compare_needs_to_read() -> None:
    node = secured(poor=["write app/", "read apq/"], rich="read app/")
    body = {"if": [{"key": "app/1", "revision": {"eq": 0}}]}
    node.problem(node.ask_json("POST", "/v1/txn", body, **as_user("poor")), 403, "denied")
    assert node.ask_json("POST", "/v1/txn", body, **as_user("rich")).status == 200


@pytest.mark.parametrize(
    ("method", "target", "headers"),
    [
        ("PUT", "/v1/kv/app/1?prev=1", {}),
        ("PUT", "/v1/kv/app/1", {"If-None-Match": "*"}),
        ("PUT", "/v1/kv/app/1", {"If-Match": '"0"'}),
        ("DELETE", "/v1/kv/app/1?prev=1", {}),
        ("DELETE", "/v1/kv/app/1", {"If-Match": "*"}),
        ("POST", "/v1/kv/app/1?op=incr", {}),
    ],
)
def test_a_write_that_returns_the_previous_value_needs_to_read(
    method: str, target: str, headers: dict[str, str]
) -> None:
    node = secured(half="write app/", whole=BOTH)
    refused = node.ask(method, target, b"", headers, **as_user("half"))
    assert node.problem(refused, 403, "denied")["grant"] == "read app/1"
    assert node.ask(method, target, b"", headers, **as_user("whole")).status not in (401, 403)


def test_requests_inside_one_are_those_of_its_user() -> None:
    node = secured(ann="write app/")
    inner = [
        {"method": "PUT", "target": "/v1/kv/app/1"},
        {"method": "PUT", "target": "/v1/kv/b"},
        {
            "method": "PUT",
            "target": "/v1/kv/b",
            "headers": {"Authorization": as_user("root")["authorization"]},
        },
    ]
    reply = node.ask_msgpack("POST", "/v1/requests", {"requests": inner}, **as_user("ann"))
    unpacker = msgpack.Unpacker()
    unpacker.feed(reply.body)
    assert sorted((number, status) for number, status, *_ in unpacker) == [(0, 201), (1, 403), (2, 403)]


def test_cursors_are_authorized_like_the_range_that_they_stand_for() -> None:
    node = secured(ann="read app/", bob="read b/", root2="admin")
    for number in range(9):
        node.ask("PUT", f"/v1/kv/app/{number}", b"", **as_user("root"))
    cursor = node.ask("GET", "/v1/kv?prefix=app/&limit=3", **as_user("ann")).content["next"]
    assert node.ask("GET", f"/v1/kv?cursor={cursor}", **as_user("ann")).content["count"] == 6
    node.problem(node.ask("GET", f"/v1/kv?cursor={cursor}", **as_user("bob")), 403, "denied")


def test_a_watch_of_several_keys_needs_a_grant_for_each_for_as_long_as_it_lasts() -> None:
    node = secured(ann=["read a", "read c"])
    node.problem(node.ask("GET", "/v1/watch?key=a&key=b&key=c", **as_user("ann")), 403, "denied")
    reply = node.ask("GET", "/v1/watch?key=a&key=c", **as_user("ann"))
    add_user(node, "ann", "read c", by="root")
    assert [line["type"] for line in reply.lines] == ["start", "error"]


def test_the_empty_page_behind_the_last_key_of_a_range_needs_no_wider_grant() -> None:
    node = secured(ann="read app/")
    target = "/v1/kv?prefix=app/&start=app/1&after=app/1&order=desc"
    assert node.ask("GET", target, **as_user("ann")).content["items"] == []
    assert node.ask("GET", target).status == 401
