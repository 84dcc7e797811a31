"""Queues in transactions, delays and dead letters, on whole clusters."""

import json
from random import Random
from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.node.txn.coordinator import Transactions
from tests.sim.clients.payment_clients import PaymentClient
from tests.sim.stages.script import N1, N2, N3, Script

PATH = "/v1/queues/mail"
ENQUEUE = {"op": "enqueue", "queue": "mail", "value": "job"}
PUTS = [{"op": "put", "key": f"order{number}", "value": "1"} for number in range(6)]


def started(**options):
    script = Script(**options)
    script.start()
    return script


def ask(script, method, target, body=None, headers=None):
    response = script.ask(N1, method, target, b"" if body is None else json.dumps(body).encode(), headers)
    return json.loads(response.body or "null")


@pytest.mark.parametrize("shards", [1, 4])
def test_a_job_is_put_and_acknowledged_once_with_keys(shards):
    script = started(nodes=1, shards=shards)

    def twice(name, *ops):
        first, again = (
            ask(script, "POST", "/v1/txn", {"then": ops}, {"Idempotency-Key": name}) for _ in "12"
        )
        assert first == again
        return first

    put = twice("a", ENQUEUE, *PUTS)["results"][0]
    job = ask(script, "POST", f"{PATH}/take")
    assert put == {"status": 201, "id": job["id"]}
    work = [*PUTS, {"op": "incr", "key": "done"}, {"op": "ack", "queue": "mail", "token": job["token"]}]
    assert twice("b", *work)["results"][-1] == {"status": 200, "id": job["id"]}
    lost = ask(script, "POST", "/v1/txn", {"then": work})
    assert (lost["code"], lost["op"], script.value(N1, "done")) == ("item-lost", 7, "1")
    assert ask(script, "GET", "/v1/queues")["queues"] == []
    assert "acknowledges too" in ask(script, "POST", "/v1/txn", {"then": work[-1:] * 2})["detail"]


@pytest.mark.parametrize(
    ("method", "action", "field", "value"),
    [("POST", "/take", "value", "job"), ("GET", "/peek", "value", "job"), ("GET", "", "waiting", 1)],
)
def test_a_queue_is_not_empty_while_a_committed_put_is_on_its_way(method, action, field, value):
    script = started(nodes=1, shards=4)
    with patch.object(Transactions, "_commit", lambda *_: Promise()):
        script.send(N1, "POST", "/v1/txn", json.dumps({"then": [ENQUEUE, *PUTS]}).encode())
        script.run(0.1)
    assert ask(script, method, PATH + action)[field] == value


def test_a_hold_outlives_its_ttl_while_its_acknowledgement_is_undecided():
    script = started(nodes=1, shards=4)
    ask(script, "POST", f"{PATH}/items", 1)
    ack = {"op": "ack", "queue": "mail", "token": ask(script, "POST", f"{PATH}/take?ttl=1s")["token"]}
    script.run(0.9)
    with patch.object(Transactions, "_commit", lambda *_: Promise()):
        script.send(N1, "POST", "/v1/txn", json.dumps({"then": [ack, *PUTS]}).encode())
        assert ask(script, "POST", f"{PATH}/take?wait=2s") is None, "a pinned item is delivered"
    assert (script.value(N1, "order0"), ask(script, "GET", "/v1/queues")["queues"]) == ("1", [])


def test_a_job_that_always_fails_lets_the_next_one_run():
    script, seen = started(nodes=1), ""
    for value in (1, 2):
        ask(script, "POST", f"{PATH}/items", value)
    for _ in range(4):
        job = ask(script, "POST", f"{PATH}/take")
        ask(script, "POST", f"{PATH}/{job['token']}/release")
        seen += job["value"]
    assert seen == "1112", "fresh items starve"


def test_a_delayed_item_ages_dies_and_is_put_back():
    script = started(nodes=1)
    item = ask(script, "POST", f"{PATH}/items?delay=2s", 7) | {"value": "7"}
    assert ask(script, "GET", f"{PATH}/peek") is None
    script.run(3.0)
    assert ask(script, "GET", PATH)["oldest_ms"] == pytest.approx(1000, abs=200)
    assert ask(script, "GET", f"{PATH}/peek") == item | {"deliveries": 0}
    for method, action, answer in (("POST", "retry", {"retried": 1}), ("DELETE", "dead", {"deleted": 1})):
        token = ask(script, "POST", f"{PATH}/take?max_deliveries=1")["token"]
        ask(script, "POST", f"{PATH}/{token}/release?error=no%20route")
        assert ask(script, "GET", PATH) == {
            "name": "mail",
            "waiting": 0,
            "held": 0,
            "dead": 1,
            "oldest_ms": 0,
        }
        assert ask(script, "GET", f"{PATH}/dead")["items"] == [item | {"deliveries": 1, "error": "no route"}]
        assert ask(script, method, f"{PATH}/{action}") == answer
    ask(script, "POST", f"{PATH}/items", 8)
    script.run(2.0)
    assert ask(script, "GET", PATH)["oldest_ms"] == pytest.approx(2000, abs=200)


@pytest.mark.slow
def test_the_total_is_exact_after_kills_and_a_split():
    script = started(shards=2)
    clients = [PaymentClient(script.cluster, number, Random(number)) for number in range(8)]
    for client in clients:
        client.start()
    script.run(2.0)
    script.split(4)
    for name in (N1, N2, N3):
        script.kill(name)
        script.run(2.5)
        script.restart(name)
        script.run(1.5)
    for client in clients:
        client.is_stopped = True
    script.run(12.0)
    assert not (problems := clients[0].check()), problems
    ordered, paid, _ = clients[0].totals()
    assert paid > ordered / 4
    script.check()


@pytest.mark.parametrize("others", [[], PUTS], ids=["one shard", "several"])
def test_a_quota_refuses_a_put_in_a_transaction(others):
    script = started(nodes=1, shards=4)
    ask(script, "PUT", "/v1/quotas/mail", {"queue": "mail", "max_keys": 2})
    script.run(3.0)
    assert ask(script, "POST", "/v1/txn", {"then": [*[ENQUEUE] * 3, *others]})["code"] == "quota-exceeded"
    assert (ask(script, "GET", PATH)["waiting"], script.value(N1, "order0")) == (0, None)


def test_a_take_finds_the_item_behind_many_that_have_had_their_last_delivery():
    script = started(nodes=1)
    for number in range(40):
        ask(script, "POST", f"{PATH}/items", number)
        ask(script, "POST", f"{PATH}/take?max_deliveries=1&ttl=5")
    ask(script, "POST", f"{PATH}/items?delay=6s", 99)
    script.run(7.0)
    assert ask(script, "POST", f"{PATH}/take", headers={"Idempotency-Key": "once"})["value"] == "99"
    assert ask(script, "GET", PATH)["dead"] == 40
