"""Requests for several items of a queue, and its running and delayed items, on whole clusters."""

import json
from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.node.txn.coordinator import Transactions
from kvstore.store.queues import queries
from tests.sim.runs.bad_day.full_disks import leave_free
from tests.sim.stages.mail import ONCE, Mail
from tests.sim.stages.script import N1, N2


def test_a_retried_turn_gets_the_same_items_and_a_withdrawn_one_costs_no_delivery():
    mail = Mail(nodes=3)
    mail.fill(each * 20_000 for each in "abcd")  # too large for a session to keep
    token = mail.post("take")["token"]
    turn = {"ack": [token, token], "take": 2, "ttl": [60, "2m"], "max_deliveries": 1}
    first = mail.post("turn", ONCE, **turn)
    assert (first["acked"], [job["ttl_ms"] for job in first["jobs"]]) == ([True, False], [60_000, 120_000])
    assert mail.post("turn", ONCE, N2, **turn) == first
    assert mail.post("take?withdraw=1", ONCE) is None
    assert mail.post("turn", ONCE, **turn) == first | {"jobs": []}
    jobs = mail.post("turn", take=9)["jobs"]
    assert [(job["value"][0], job["deliveries"]) for job in jobs] == [("b", 1), ("c", 1), ("d", 1)]


def test_a_turn_that_arrives_after_its_withdrawal_takes_nothing():
    mail = Mail()
    mail.post("take?withdraw=1", ONCE)
    mail.fill("a")
    assert (mail.post("turn", ONCE, take=1)["code"], mail.listed("running")) == ("item-lost", [])


def test_a_turn_is_bounded_and_refuses_mistakes_by_name():
    mail = Mail()
    mail.fill(["v" * 600_000] * 3)
    [job, _] = mail.post("turn", take=3)["jobs"]
    for body, word in (
        ({"take": 10**12}, "queue_items_max"),
        ({"ack": [job["token"]] * 257}, "queue_items_max"),
        ({"take": -1}, "at least 0"),
        ({"take": 0}, "at least one"),
        ({"take": 2, "ttl": [5]}, "$.ttl"),
        ({"ack": ["7"]}, "$.ack"),
        ({"ack": [job["token"]], "take": 1, "wait": 1}, "cannot wait"),
    ):
        assert word in mail.post("turn", **body)["detail"]
    assert len(mail.listed("running")) == 2


def test_on_a_full_disk_a_turn_acknowledges_and_takes():
    mail = Mail()
    mail.fill("abc")
    leave_free(mail.cluster, N1, mail.cluster.config.storage.free_bytes_min - 1)
    mail.run(1.5)
    assert mail.post("batch", items=[{"value": "d"}])["code"] == "disk-full"
    tokens = [job["token"] for job in mail.post("turn", take=2)["jobs"]]
    turn = mail.post("turn", ONCE, ack=tokens, take=2)
    assert (turn["acked"], [job["value"] for job in turn["jobs"]]) == ([True, True], ["c"])


def test_an_excused_delivery_is_reported_but_does_not_lead_to_a_dead_letter():
    mail = Mail()
    mail.fill("a")
    for number, end in enumerate(("excused=1", "error=bad", "excused=1", "excused=1", "error=bad"), 1):
        job = mail.post("take?max_deliveries=2")
        assert job["deliveries"] == number
        assert mail.post(f"{job['token']}/release?excused=1&error=x")["code"] == "invalid-argument"
        mail.post(f"{job['token']}/release?{end}")
    [dead] = json.loads(mail.ask(N1, "GET", "/v1/queues/mail/dead").body)["items"]
    assert dead["deliveries"] == 5


def test_a_quota_refuses_only_the_items_that_do_not_fit():
    mail = Mail()
    mail.ask(N1, "PUT", "/v1/quotas/mail", b'{"queue": "mail", "max_keys": 2}')
    mail.run(3.0)
    assert [each["status"] for each in mail.fill("abcd")] == [201, 201, 507, 507]


def test_an_ordered_take_keeps_a_failing_item_ahead():
    mail = Mail()
    first, second = (mail.post("items")["id"] for _ in "12")
    for delay_s in (0, 0, 0, 0, 60):
        job = mail.post("take?ordered=1")
        assert mail.post(f"{job['token']}/release?delay={delay_s}")["id"] == first
    assert mail.post("take?ordered=1")["id"] == second


def test_held_items_are_listed_in_pages_and_a_renewal_keeps_the_age(monkeypatch):
    monkeypatch.setattr(queries, "HOLDS_SEARCHED_MAX", 2)
    mail = Mail()
    mail.fill("xyz", delay=10), mail.fill("abc")
    kept, expired = mail.post("turn", take=2, ttl=[60, 1])["jobs"]
    mail.run(2.0)
    mail.ask(N1, "PUT", f"/v1/queues/mail/{kept['token']}/keepalive")
    mail.run(1.0)
    [running], delayed = mail.listed("running"), mail.listed("delayed")
    assert (running["age_ms"], delayed[0]["due_in_ms"]) == pytest.approx((3000, 7000), abs=300)
    assert [each["value"] for each in (running, *delayed)] == list("axyz")
    ids = (kept["id"], kept["id"], delayed[0]["id"], expired["id"] + 2)
    assert [mail.post(f"cancel?id={each}")["cancelled"] for each in ids] == [True, False, True, False]
    turn = mail.post("turn", ack=[kept["token"]], take=9)
    assert (turn["acked"], [job["after_expiry"] for job in turn["jobs"]]) == ([False], [True, False])


def test_a_cancel_waits_for_a_prepared_acknowledgement():
    mail = Mail(shards=4)
    mail.fill("a")
    job = mail.post("take")
    ops = [{"op": "put", "key": f"order{number}", "value": "1"} for number in range(6)]
    ops.append({"op": "ack", "queue": "mail", "token": job["token"]})
    with patch.object(Transactions, "_commit", lambda *_: Promise()):
        mail.send(N1, "POST", "/v1/txn", json.dumps({"then": ops}).encode())
        mail.run(0.1)
    assert (mail.post(f"cancel?id={job['id']}"), mail.value(N1, "order0")) == ({"cancelled": False}, "1")


def test_a_delay_goes_on_after_a_restart():
    """By the wall clock, or by the saved shard clock if the date has been set back."""
    for set_back_s in (0.0, 86_400.0):
        mail = Mail()
        mail.fill("a", delay=60)
        mail.run(45.0)
        mail.kill(N1)
        mail.cluster.machines[N1].wall_offset_s -= set_back_s
        mail.restart(N1)
        mail.run(3.0)
        assert 12_000 <= mail.listed("delayed")[0]["due_in_ms"] <= 25_000
