"""Waiting items are listed and cancelled, on whole clusters."""

import json
from random import Random
from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.node.txn.coordinator import Transactions
from kvstore.store.queues import queries
from tests.sim.runs.bad_day.full_disks import leave_free
from tests.sim.stages.mail import ONCE, Mail
from tests.sim.stages.script import N1, N2
from tests.sim.stages.standby import Mirror, Standby


def with_gaps(**options):
    """Of the items a to f, only a, d and e are left."""
    mail = Mail(**options)
    ids = [each["id"] for each in mail.fill("abcdef")]
    assert [cancel(mail, ids[at]) for at in (2, 5, 1)] == [True] * 3
    return mail


def cancel(mail, item_id, option="", **request):
    return mail.post(f"cancel?id={item_id}{option}", **request)["cancelled"]


def values(items):
    return "".join(each["value"] for each in items)


def waiting_count(script):
    return json.loads(script.ask(N1, "GET", "/v1/queues/mail").body)["waiting"]


def test_takes_and_counts_pass_over_cancelled_items():
    mail = with_gaps()
    assert (waiting_count(mail), values(mail.listed("waiting"))) == (3, "ade"), "cancelled items count"
    assert values(mail.post("turn", take=9)["jobs"]) == "ade", "a gap hides the items behind it"
    assert waiting_count(mail) == 0


def test_a_cancel_of_an_unstarted_item_spares_every_job_that_has_begun():
    mail = Mail()
    mail.fill("abcd")
    [delayed] = mail.fill("e", delay="1h")
    running, failed, expired, unbegun = mail.post("turn", take=4, ttl=[60, 60, 1, 60])["jobs"]
    mail.post(f"{failed['token']}/release?error=no")
    mail.post(f"{unbegun['token']}/release?unstarted=1")
    mail.run(2.0)
    items = (running, failed, expired, unbegun, delayed)
    found = [cancel(mail, each["id"], "&if_unstarted=1") for each in items]
    assert found == [False, False, False, True, True], "a job that has run counts as kept from running"
    assert [cancel(mail, each["id"]) for each in items] == [True, True, True, False, False]


def test_a_retried_cancel_gets_its_first_answer_from_the_next_leader():
    mail = Mail(nodes=3)
    mail.lead(N1, 0)
    item_id = mail.fill("ab")[1]["id"]
    assert cancel(mail, item_id, headers=ONCE)
    mail.kill(N1)
    mail.run(5.0)
    assert cancel(mail, item_id, headers=ONCE, at=N2), "a retry denies what it has done"
    assert not cancel(mail, item_id, at=N2)


def test_pages_have_the_items_that_came_back_and_then_the_new_ones(monkeypatch):
    monkeypatch.setattr(queries, "ITEMS_LISTED_MAX", 2)
    mail = Mail()
    mail.fill("abcdefg"), mail.fill("x", delay=2), mail.fill("y", delay="1h")
    _, failed, _ = mail.post("turn", take=3, ttl=[1, 60, 60])["jobs"]
    mail.post(f"{failed['token']}/release?error=no")
    mail.run(3.0)
    listed = mail.listed("waiting")
    assert (values(listed), waiting_count(mail)) == ("baxdefg", 7)
    assert listed[0] == {"id": failed["id"], "deliveries": 1, "error": "no", "value": "b"}
    page = json.loads(mail.ask(N1, "GET", "/v1/queues/mail/waiting").body)
    assert all(cancel(mail, each["id"]) for each in listed[:4])
    assert values(mail.listed("waiting", page["next"])) == "efg"
    assert mail.ask(N1, "GET", "/v1/queues/mail/waiting?cursor=7").status == 400


def test_the_list_waits_for_a_transaction_that_puts_an_item():
    mail = Mail(shards=4)
    ops = [{"op": "put", "key": f"order{number}", "value": "1"} for number in range(6)]
    ops.append({"op": "enqueue", "queue": "mail", "value": "a"})
    with patch.object(Transactions, "_commit", lambda *_: Promise()):
        mail.send(N1, "POST", "/v1/txn", json.dumps({"then": ops}).encode())
        mail.run(0.1)
    assert values(mail.listed("waiting")) == "a"


def test_a_cancel_works_on_a_full_disk_and_frees_the_quota():
    mail = Mail()
    mail.ask(N1, "PUT", "/v1/quotas/mail", b'{"queue": "mail", "max_keys": 3}')
    mail.run(3.0)
    _, second, third, refused = mail.fill("abcd")
    assert (refused["status"], cancel(mail, second["id"])) == (507, True)
    mail.run(3.0)
    assert [each["status"] for each in mail.fill("de")] == [201, 507]
    leave_free(mail.cluster, N1, mail.cluster.config.storage.free_bytes_min - 1)
    mail.run(1.5)
    assert cancel(mail, third["id"])
    assert values(mail.listed("waiting")) == "ad"


@pytest.mark.slow
def test_gaps_outlast_a_split_and_a_restart():
    mail = with_gaps()
    mail.split(4)
    mail.kill(N1)
    mail.restart(N1)
    mail.run(3.0)
    assert (waiting_count(mail), values(mail.post("turn", take=9)["jobs"])) == (3, "ade")


@pytest.mark.slow
def test_a_standby_follows_cancels_and_runs_the_rest_after_its_promotion():
    mail, standby = with_gaps(), Standby(seed=100, nodes=1, shards=2)
    mirror = Mirror(mail, standby, Random(0))
    mirror.restart()

    def follow():
        for _ in range(150):
            mail.run(0.02)
            standby.run(0.02)
            mirror.poll()
        return standby.json("GET", "/v1/queues/mail/waiting")["items"]

    assert values(listed := follow()) == "ade"
    assert cancel(mail, listed[1]["id"])
    assert values(follow()) == "ae"
    standby.promote()
    standby.run(3.0)
    assert waiting_count(standby) == 2
    assert values(standby.json("POST", "/v1/queues/mail/take") for _ in "12") == "ae"
    standby.check()
