"""Quotas in whole clusters: refusals on every way of writing, and the slack under load and faults."""

import json
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.node.quotas import ledger
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.server.scrape import fill_quotas
from kvstore.service.diagnosis import checks
from kvstore.service.diagnosis.samples import Metrics, NodeScrape
from kvstore.store.quotas.use import Use
from kvstore.store.redis.space import prefix_of
from kvstore.types import NodeId, ShardId
from tests.sim.stages.redis_stages import OK, RedisScript, multi
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.etcd_calls import LocalCall
from tests.support.etcd_requests import guarded
from tests.support.status import sample_of

JSON = {"Content-Type": "application/json"}
WINDOW = 16


def _ask(script: Script, method: str, target: str, content: Any = None, via: NodeId = N2, **headers: str):
    body = b"" if content is None else json.dumps(content).encode()
    response = script.ask(via, method, target, body, JSON | headers)
    return response.status, json.loads(response.body)


def _set(script: Script, name: str = "q", **quota: Any) -> None:
    status, found = _ask(script, "PUT", f"/v1/quotas/{name}", quota)
    assert status == 200, found


def _used(script: Script) -> tuple[int, int]:
    [row] = _ask(script, "GET", "/v1/quotas")[1]["quotas"]
    return row["used_bytes"], row["used_keys"]


def _put(key: str, value: str = "v") -> dict[str, str]:
    return {"op": "put", "key": key, "value": value}


def test_every_write_over_http_is_refused_by_name_and_a_delete_makes_room() -> None:
    script = RedisScript(shards=2)
    one, other = (script.cluster.key_in(shard, "app/x") for shard in (0, 1))
    script.fill(N1, 2, "app/")
    _set(script, prefix="app/", max_keys=3)
    once = {"Idempotency-Key": "third"}
    assert script.put(N2, "app/2", "v2", **once).status == 201
    assert _used(script) == (21, 3)

    status, refusal = _ask(script, "PUT", f"/v1/kv/{one}", "v")
    assert (status, refusal["code"]) == (507, "quota-exceeded")
    assert refusal["detail"] == "quota q allows 3 keys: 3 are in use, and this write would add 1"
    assert [refusal[name] for name in ("quota", "limit", "max", "used")] == ["q", "max_keys", 3, 3]
    assert _ask(script, "POST", f"/v1/kv/{one}?op=incr")[0] == 507
    for ops in ([_put(one)], [_put(one), _put(script.cluster.key_in(1, "free"))]):
        assert _ask(script, "POST", "/v1/txn", {"then": ops})[1]["code"] == "quota-exceeded"
    assert script.put(N2, "app/2", "v2", **once).status == 201, "a retry got a refusal"
    assert script.put(N2, "app/2", "longer").status == 200

    mixed = [_put(one), _put(script.cluster.key_in(0, "free")), _put(other)]
    for ops in (mixed, [*mixed, {"op": "delete", "key": "app/0"}]):
        results = _ask(script, "POST", "/v1/batch", {"ops": ops})[1]["results"]
        assert ["quota-exceeded" in str(each) for each in results] == [True, False, True, False][: len(ops)]
    assert script.put(N3, one, "v").status == 201
    assert script.put(N3, other, "v").status == 507
    assert _ask(script, "DELETE", "/v1/quotas/q")[0] == 200
    assert script.put(N3, other, "v").status == 201
    assert script.process(N1).node.router.screen_write is None
    script.check()


@pytest.mark.slow
def test_the_retry_of_a_committed_transaction_gets_its_result_from_a_full_quota() -> None:
    script = RedisScript(shards=2)
    _set(script, prefix="app/", max_keys=2)
    keys = [script.cluster.key_in(shard, "app/") for shard in (0, 1)]
    request = ("POST", "/v1/txn", {"then": [_put(key) for key in keys]})
    assert _ask(script, *request, **{"Idempotency-Key": "t"})[0] == 200
    # The retry would exceed the quota in one shard, and then in both.
    for number, key in enumerate(keys):
        script.ask(N1, "DELETE", f"/v1/kv/{key}")
        script.fill(N1, 1, f"app/other{number}")
        status = _ask(script, *request, **{"Idempotency-Key": "t"})[0]
        assert status == 200, f"the retry got {status}"


@pytest.mark.slow
def test_a_redis_database_is_held_exactly_and_can_be_emptied() -> None:
    script = RedisScript()
    _set(script, redis=0, max_keys=2, max_bytes=400)
    sent = [script.begin(node, f"SET {node}{number} v") for node in (N1, N2, N3) for number in range(2)]
    replies = [script.replies(each)[0] for each in sent]
    refusal = b"-OOM quota q allows 2 keys: 2 are in use, and this write would add 1\r\n"
    assert sorted(replies) == [OK] * 2 + [refusal] * 4
    assert script.say(N2, "SET elsewhere v", database=1) == OK
    assert script.replies(script.begin(N2, "FLUSHDB", "SET a v", "RPUSH list x")) == [OK, OK, b":1\r\n"]
    assert script.say(N2, multi("SET b v", "DEL list", "SET c v")) == refusal
    assert b"allows 400 bytes" in script.say(N2, f"RPUSH list {'x' * 400}")
    assert script.replies(script.begin(N2, "DEL list", "SET b v")) == [b":1\r\n", OK]
    script.run(2.0)
    assert _used(script) == (2 * (len(prefix_of(0)) + 10), 2)


@pytest.mark.slow
def test_moves_work_in_a_full_redis_database_but_cannot_grow_it_without_bound() -> None:
    script = RedisScript()
    script.replies(script.begin(N2, "RPUSH jobs" + " j" * 20, "SADD set a b"))
    _set(script, redis=0, max_keys=2, max_bytes=(full := 1000))
    assert script.say(N2, "RPUSH more j").startswith(b"-OOM")
    moves = ("RPOPLPUSH jobs a", "lmove jobs b LEFT LEFT", "BLMOVE jobs c LEFT LEFT 1", "SMOVE set d a")
    for move in (*moves, multi("RPOPLPUSH jobs e"), f"RENAME a {'a' * full}"):
        assert not script.say(N2, move).startswith(b"-"), move
    assert script.say(N2, multi("RPOPLPUSH jobs f", "SET new v")).startswith(b"-OOM")
    celery_record = multi("ZADD index 1 t", 'HSET held t [{"delivery_tag":"t"}]')
    assert script.say(N2, celery_record).startswith(b"*2")
    with patch.object(ledger, "MOVE_SLACK", Use(3000, 100)):
        replies = [script.say(N2, f"RPOPLPUSH jobs {number:0500}") for number in range(8)]
    assert (replies[0], replies[-1][:31]) == (b"$1\r\nj\r\n", b"-OOM quota q allows 1000 bytes:")
    assert full < _used(script)[0] <= 1.1 * full + 3000


@pytest.mark.parametrize(
    ("pop", "record"),
    [
        ("BLPOP rq:queue:high rq:queue:q 1", ("HSET rq:execution:j id j", "ZADD rq:wip:q 1 j", "SADD w j")),
        ("BRPOP rq:queue:q 1", ("ZADD index 1 t", 'HSET held t [{"delivery_tag":"t"}]')),
    ],
    ids=["RQ", "Celery"],
)
def test_at_a_full_quota_a_job_is_popped_only_if_its_worker_can_record_it(pop, record) -> None:
    script = RedisScript()
    script.replies(script.begin(N2, "RPUSH rq:queue:q" + ' {"delivery_tag":"t"}' * 2, f"SET a {'x' * 2000}"))
    _set(script, redis=0, max_bytes=1000)
    assert script.say(N2, multi("ZADD other 1 j", "SADD w j")).startswith(b"-OOM")
    assert b"delivery_tag" in script.say(N2, pop)
    assert script.say(N2, multi(*record)).startswith(b"*")
    with patch.object(ledger, "MOVE_SLACK", Use(0, 0)):
        assert script.say(N2, pop).startswith(b"-OOM")
    assert script.say(N2, "LLEN rq:queue:q") == b":1\r\n"


@pytest.mark.slow
def test_a_consumer_group_drains_a_full_redis_database() -> None:
    script = RedisScript()
    adds = [f"XADD s {number} f {'v' * 100}" for number in range(1, 61)]
    script.replies(script.begin(N2, "XGROUP CREATE s g 0 MKSTREAM", *adds))
    _set(script, redis=0, max_bytes=1000)
    assert script.say(N2, "XADD s 99 f v").startswith(b"-OOM")
    assert script.say(N2, "XREADGROUP GROUP g a COUNT 40 BLOCK 0 STREAMS s >").count(b"vvv\r") == 40
    assert script.say(N2, "XAUTOCLAIM s g b 0 0 COUNT 5").count(b"vvv\r") == 5
    with patch.object(ledger, "MOVE_SLACK", Use(0, 0)):
        assert script.say(N2, "XREADGROUP GROUP g a STREAMS s >").startswith(b"-OOM")
        freeing = [f"{name} {number}" for number in range(1, 40) for name in ("XACK s g", "XDEL s")]
        freeing += "XGROUP DELCONSUMER s g a", "XGROUP DESTROY s g", "XTRIM s MAXLEN 20", "DEL s"
        assert script.replies(script.begin(N2, *freeing)) == [b":1\r\n"] * len(freeing)
    script.run(2.0)
    assert _used(script) == (0, 0)


@pytest.mark.slow
def test_redis_commands_on_ordinary_keys_and_the_etcd_port_are_held_too() -> None:
    script = RedisScript(shards=2)
    _set(script, prefix="app/", max_keys=1)
    _set(script, "e", etcd="/a/", max_keys=1)
    assert script.say(N2, "SET app/1 v", WINDOW) == OK
    assert script.say(N2, "SET app/2 v", WINDOW).startswith(b"-OOM quota q ")
    port = EtcdPort(script.process(N2).etcd.service)
    calls = [LocalCall(port, "Put", METHODS["Put"].request(key=key)) for key in (b"/a/1", b"/a/2", b"/b")]
    script.run_until(lambda: all(each.is_ended for each in calls), 5.0, "the puts are answered")
    assert [each.failure and (each.failure.code, each.failure.text[:28]) for each in calls] == [
        None,
        (8, "etcdserver: quota e allows 1"),
        None,
    ]


def test_the_queues_of_a_prefix_share_a_quota() -> None:
    script = RedisScript(shards=2)
    _set(script, queue_prefix="{a}", max_keys=3)
    statuses = [_ask(script, "POST", f"/v1/queues/%7Ba%7D{number}/items", 1)[0] for number in range(8)]
    assert (statuses[:3], statuses[5:], _used(script)[1]) == ([201] * 3, [507] * 3, statuses.count(201))
    assert _ask(script, "POST", "/v1/queues/a/items", 1)[0] == 201


def test_a_full_queue_refuses_items_until_one_is_acknowledged() -> None:
    script = RedisScript()
    _set(script, queue="jobs", max_keys=1)
    statuses = [_ask(script, "POST", f"/v1/queues/{name}/items", 1)[0] for name in ("jobs", "jobs", "jobs2")]
    assert statuses == [201, 507, 201]
    token = _ask(script, "POST", "/v1/queues/jobs/take")[1]["token"]
    assert _ask(script, "POST", f"/v1/queues/jobs/{token}/ack")[0] == 200
    assert _ask(script, "POST", "/v1/queues/jobs/items", 1)[0] == 201


@pytest.mark.slow
def test_a_quota_holds_after_a_restart_of_all_nodes_and_a_split() -> None:
    script = RedisScript()
    _set(script, prefix="app/", max_keys=8)
    script.fill(N1, 8, "app/")
    script.kill(N1, N2, N3)
    script.restart(N1, N2, N3)
    script.run_until(script.cluster.has_all_leaders, 10.0, "leaders")
    assert script.put(N2, "app/more", "v").status == 507
    script.split(2)
    for shard in script.cluster.shard_map.shards:
        assert script.put(N2, script.cluster.key_in(shard, "app/more"), "v").status == 507
    assert _used(script) == (56, 8)


@pytest.mark.slow
def test_while_a_shard_cannot_be_asked_growth_waits_and_deletes_do_not() -> None:
    script = RedisScript(shards=2)
    script.lead(N1, 0, 1)
    key = script.cluster.key_in(0, "app/")
    script.put(N1, key, "v")
    _set(script, prefix="app/", max_bytes=1000)
    for name in (N1, N2, N3):
        script.replica(name, 1).machine.meters.use_of = lambda *_: None
    status, problem = _ask(script, "PUT", f"/v1/kv/{key}", "longer", **{"KV-Timeout": "500ms"})
    assert (status, problem["detail"].endswith("quota q: shard 1 is still counting")) == (503, True)
    assert _used(script) == (None, None)
    assert script.put(N2, key, "w").status == script.ask(N2, "DELETE", f"/v1/kv/{key}").status == 200


def _stored_bytes(script: Script) -> int:
    """Counted from the tablets, without the meters."""
    total = 0
    for shard in script.cluster.shard_map.shards:
        machines = [
            each.machine
            for name in (N1, N2, N3)
            if (each := script.process(name).node.host.replicas.get(ShardId(shard)))
        ]
        newest = max(machines, key=lambda machine: machine.applied)
        total += sum(len(key) - 1 + len(head) - 25 for key, head in newest.engine.scan(b"happ/", b"happ0"))
    return total


def _flood(script: Script, rng: Random, count: int) -> None:
    """Writes at all nodes at once. One request adds at most 40 bytes to a shard."""
    pending = []
    for _ in range(count):
        keys = [f"app/{rng.getrandbits(24):06x}" for _ in range(2)]
        node, kind = rng.choice((N1, N2, N3)), rng.random()
        if kind < 0.8:
            pending.append(script.send(node, "PUT", f"/v1/kv/{keys[0]}", b"v" * 30))
        else:
            route, field = ("txn", "then") if kind < 0.9 else ("batch", "ops")
            body = json.dumps({field: [_put(key, "v" * 10) for key in keys]}).encode()
            pending.append(script.send(node, "POST", f"/v1/{route}", body, JSON))
    script.run_until(lambda: all(each.is_done for each in pending), 10.0, "the flood is answered")


@pytest.mark.slow
def test_the_slack_holds_when_all_leaders_admit_at_once() -> None:
    script, limit = RedisScript(shards=4), 4000
    for shard, name in enumerate((N1, N2, N3, N1)):
        script.lead(name, shard)
    _set(script, prefix="app/", max_bytes=limit)
    _flood(script, Random(1), 300)
    assert 0.95 * limit < _stored_bytes(script) <= 1.1 * limit, "beyond the slack"
    assert _used(script)[0] == _stored_bytes(script), "the meters are wrong"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_slack_holds_through_elections_restarts_splits_and_deletes(seed: int) -> None:
    script, rng, limit = RedisScript(shards=2, seed=seed), Random(seed), 4000
    _set(script, prefix="app/", max_bytes=limit)
    for turn in range(5):
        victim = rng.choice((N1, N2, N3))
        if turn == 2:
            script.set_cluster(shards=4)
        for _ in range(60):
            script.send(victim, "PUT", f"/v1/kv/app/{rng.getrandbits(24):06x}", b"v" * 30)
        script.run(rng.uniform(0.0, 0.03))
        script.kill(victim)
        script.restart(victim)
        _flood(script, rng, 80)
        if turn == 2:
            script.wait_for_splits(4)
        script.run(6.0)
        assert _used(script)[0] == _stored_bytes(script) <= 1.1 * limit
        script.ask(N1, "DELETE", f"/v1/kv?start=app/{rng.randrange(8)}&end=app/c&confirm=*")
        assert script.put(N2, "app/room", "v" * (turn + 1)).status in (200, 201)
    script.check()


def test_doctor_warns_of_a_nearly_full_quota() -> None:
    script = RedisScript(shards=2)
    script.lead(N2, 1)

    def findings() -> list[tuple[str, str]]:
        scrapes = {}
        for name in (N1, N2, N3):
            fill_quotas(metrics := NodeMetrics(), script.process(name).node)
            scrapes[name] = NodeScrape(Metrics(each[:3] for each in metrics.select(checks.METRICS)))
        return [each[1:3] for each in checks._quotas(sample_of(0.0, {}, [], [], scrapes))]

    assert findings() == []
    _set(script, prefix="app/", max_keys=10)
    script.fill(N1, 8, "app/")
    assert findings() == [("ok", "all are less than 90% full")]
    script.fill(N1, 1, "app/x")
    assert findings() == [("warning", "full or nearly full: q (9 of 10 keys)")]


@pytest.mark.slow
def test_an_etcd_txn_whose_compare_fails_takes_no_room_from_the_writes_beside_it() -> None:
    script = RedisScript()
    port = EtcdPort(script.process(N2).etcd.service)

    def succeeded(*txns: dict[str, Any]) -> list[bool]:
        calls = [LocalCall(port, "Txn", METHODS["Txn"].request(**each)) for each in txns]
        script.run_until(lambda: all(each.is_ended for each in calls), 6.0, "all are answered")
        return [each.result().succeeded for each in calls]

    assert succeeded(guarded(b"app/a", 0, b"v")) == [True]
    _set(script, etcd="app/", max_keys=2)
    script.run(1.0)
    create = guarded(b"app/c", 0, b"v")
    assert succeeded(guarded(b"app/b", 99, b"v"), create, create) == [False, True, False]
