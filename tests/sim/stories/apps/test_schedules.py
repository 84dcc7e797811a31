"""Periodic jobs on whole clusters. The workers' clocks play no part: each waits as long as it is told."""

import json
from itertools import pairwise
from random import Random
from urllib.parse import urlencode

import pytest

from chaos.checkers.schedules import check_schedules, slots_of
from chaos.history import History, Operation
from kvstore.service.coordination import schedules
from kvstore.service.coordination.slots import Timing
from tests.sim.stages.mail import Mail
from tests.sim.stages.script import N1, N2, N3
from tests.sim.stages.standby import Mirror, Standby
from tests.sim.world.world import EPOCH_S

PATH = "/v1/schedules/mail/tick"
TICK = {"every": "1s", "value": "{first_slot} {slot}"}


def declare(script, at=N1, path=PATH, **fields):
    return json.loads(script.ask(at, "PUT", path, json.dumps(TICK | fields).encode()).body)


def listed(script, query=""):
    return json.loads(script.ask(N1, "GET", f"/v1/schedules?{query}").body)


class Workers:
    """One at each node. Each gives up on a request after a second."""

    def __init__(self, mail):
        self.mail, self.history, self.is_over = mail, History(), False
        for name in (N1, N2, N3):
            self._declare(name)

    def _declare(self, name):
        world = self.mail.world
        operation = self.history.invoke(0, "declare", "mail", EPOCH_S + world.now, world.now)
        pending = self.mail.send(name, "PUT", PATH, json.dumps(TICK).encode())

        def look():
            if pending.status == 200:
                self.history.complete(operation, "ok", world.now, json.loads(pending.response.body))
            elif not pending.is_done and world.now < operation.invoked + 1:
                world.after(0.005, look)
                return
            pause_s = max(0, operation.result["due_in_ms"]) / 1000 if operation.result else 0.1
            world.after(pause_s, lambda: self.is_over or self._declare(name))

        look()

    def checked_jobs(self):
        self.is_over = True
        self.mail.run(6.0)
        page = {"items": self.mail.listed("waiting"), "next": None}
        history = [*self.history.operations, Operation(0, "periodic_jobs", "mail", outcome="ok", result=page)]
        assert not (violations := check_schedules(history)), violations
        return list(slots_of(history).values())


def test_three_workers_put_each_slot_once():
    workers = Workers(mail := Mail(nodes=3))
    mail.run(10.0)
    assert [*map(len, workers.checked_jobs())] == [1] * 10, "a slot has no job of its own"


def test_the_slots_of_an_outage_become_one_job():
    workers = Workers(mail := Mail(nodes=3))
    mail.run(3.0)
    mail.kill(N1, N2, N3)
    mail.run(20.0)
    mail.restart(N1, N2, N3)
    mail.run(10.0)
    [merged] = [each for each in workers.checked_jobs() if len(each) > 1]
    assert len(merged) >= 20


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_no_slot_is_put_twice_or_lost_through_kills_at_the_commit_and_a_split(seed):
    workers, rng = Workers(mail := Mail(nodes=3, seed=seed)), Random(seed)
    for number in range(8):
        mail.run_until(mail.cluster.has_all_leaders, 15.0, "every shard has a leader")
        mail.run(2 - (EPOCH_S + mail.world.now) % 1 + rng.uniform(0, 0.012))
        victim = rng.choice((N1, N2, N3))
        rng.choice((mail.kill, mail.cut_power))(victim)
        mail.run(rng.uniform(0, 3))
        mail.restart(victim)
        mail.run(3.0)
        if number == 4:
            mail.split(2)
    assert len(workers.checked_jobs()) > 25


def test_nodes_whose_clocks_differ_put_no_slot_twice():
    mail = Mail(nodes=3)
    for name, offset_s in ((N1, 1.5), (N2, -1.5)):
        mail.process(name).runtime.wall_offset_s = offset_s
    workers = Workers(mail)
    mail.run(5.0)
    mail.process(N1).runtime.wall_offset_s = 0.0
    mail.run(8.0)
    assert len(workers.checked_jobs()) >= 9


@pytest.mark.parametrize("offset_s", [30 * 86_400, -30 * 86_400, 50])
def test_one_wrong_clock_among_three_puts_no_job_early_and_stops_no_schedule(offset_s):
    mail, daily = Mail(nodes=3), {"path": "/v1/schedules/mail/daily", "every": "24h"}
    declare(mail), declare(mail, **daily)
    for wrong_s in (offset_s, 0):
        mail.process(N1).runtime.wall_offset_s = wrong_s
        declare(mail, path=f"/v1/schedules/mail/new{wrong_s}")
        for _ in range(7):
            mail.run(1.0)
            assert declare(mail)["id"]
            assert declare(mail, **daily)["id"] is None
        assert declare(mail, N2, f"/v1/schedules/mail/new{wrong_s}")["id"]
        assert abs(listed(mail)["schedules"][-1]["due_in_ms"]) < 3000


def test_the_list_says_which_schedules_a_program_declares_at_any_node():
    mail = Mail(nodes=3)
    declare(mail, path="/v1/schedules/mail/ended", every="24h")
    for _ in range(3):
        declare(mail, N3, "/v1/schedules/mail/kept", every="24h")
        mail.run(10.0)
    found = {each["name"]: each["is_declared"] for each in listed(mail)["schedules"]}
    assert found == {"ended": False, "kept": True}


def test_a_stored_step_beyond_its_field_goes_on_until_its_program_starts_again(monkeypatch):
    mail, cron = Mail(), {"every": None, "cron": "*/90 * * * *", "timezone": "UTC"}
    with monkeypatch.context() as patch:
        patch.setattr(Timing, "check_steps", lambda timing: None)
        declare(mail, **cron)
    assert declare(mail, **cron, if_exists=True)["cron"] == cron["cron"]
    assert "use `every`" in declare(mail, **cron)["detail"]
    assert declare(mail, **cron | {"cron": "@daily"})["cron"] == "0 0 * * *"


def test_a_clock_that_was_far_ahead_is_reported_until_the_schedule_is_removed():
    mail = Mail()
    declare(mail)
    mail.process(N1).runtime.wall_offset_s = 86_400.0
    assert declare(mail)["id"]
    mail.process(N1).runtime.wall_offset_s = 0.0
    assert "set the clocks" in declare(mail)["detail"]
    mail.ask(N1, "DELETE", PATH)
    declare(mail)
    mail.run(1.0)
    assert declare(mail)["id"]


def test_a_slot_that_a_quota_refuses_stays_due():
    mail = Mail()
    mail.ask(N1, "PUT", "/v1/quotas/mail", b'{"queue": "mail", "max_keys": 2}')
    mail.run(3.0)
    [other], first_slot = mail.fill("a"), declare(mail)["next_slot"]
    mail.run(3.0)
    assert declare(mail).items() >= {"code": "quota-exceeded", "schedule_exists": True}.items()
    assert listed(mail)["schedules"][0]["due_in_ms"] < -1000, "a slot is settled without its job"
    mail.post(f"cancel?id={other['id']}")
    mail.run(3.0)
    last_slot = declare(mail)["last_slot"]
    assert [each["value"] for each in mail.listed("waiting")] == [f"{first_slot} {last_slot}"]


@pytest.mark.parametrize("scope", [{"queue": "mail"}, {"queue_prefix": "ma"}])
def test_a_quota_counts_the_schedules_of_its_queues(scope):
    def create(name, queue="mail"):
        return declare(mail, path=f"/v1/schedules/{queue}/{name}", every="1h")

    def used_keys():
        mail.run(3.0)
        return json.loads(mail.ask(N1, "GET", "/v1/quotas").body)["quotas"][0]["used_keys"]

    mail = Mail()
    create("before"), create("free", "other"), mail.fill("a")
    mail.ask(N1, "PUT", "/v1/quotas/mail", json.dumps(scope | {"max_keys": 3}).encode())
    assert (used_keys(), "next_slot" in create("after"), used_keys()) == (2, True, 3)
    assert create("over").items() >= {"code": "quota-exceeded", "schedule_exists": False}.items()
    assert all("next_slot" in each for each in (create("after"), create("more", "other")))
    mail.ask(N1, "DELETE", "/v1/schedules/mail/before")
    assert (used_keys(), "next_slot" in create("over")) == (2, True)
    groups = json.loads(mail.ask(N1, "GET", "/v1/usage").body)["groups"]
    assert {(each["space"], each["prefix"]) for each in groups} == {("queue", "mail"), ("queue", "other")}


def test_a_removed_schedule_stays_away_for_workers_that_had_it():
    mail = Mail()
    declare(mail)
    mail.run(1.0)
    assert declare(mail, if_exists=True)["id"]
    assert [json.loads(mail.ask(N1, "DELETE", PATH).body)["removed"] for _ in "12"] == [True, False]
    mail.run(1.0)
    assert declare(mail, if_exists=True)["code"] == "not-found"
    assert (listed(mail)["schedules"], len(mail.listed("waiting"))) == ([], 1)


def test_schedules_are_listed_in_pages_by_the_prefix_of_their_queues(monkeypatch):
    monkeypatch.setattr(schedules, "LISTED_MAX", 2)
    mail, names = Mail(shards=4), ["a/x", "t%7B1%7D%2F/x", "t%7B1%7D%2F/y", "t2/x", "u/x"]
    for name in names:
        declare(mail, path=f"/v1/schedules/{name}", every=None, cron="0 3 * * *", timezone="Asia/Tokyo")
    first = listed(mail, "prefix=t")
    second = listed(mail, urlencode({"prefix": "t", "cursor": first["next"]}))
    found = first["schedules"] + second["schedules"]
    assert [(each["queue"], each["name"]) for each in found] == [("t{1}/", "x"), ("t{1}/", "y"), ("t2", "x")]
    assert (second["next"], found[0]["next_slot"][10:]) == (None, "T18:00:00Z")
    assert [each["queue"] for each in listed(mail, "prefix=u&cursor=0")["schedules"]] == ["u"]


def test_mistakes_are_refused_by_name_before_the_first_slot():
    mail, cron = Mail(), {"every": None, "cron": "0 3 * * *", "timezone": "UTC"}
    for fields, word in (
        ({"every": None}, "either"),
        ({"cron": "* * * * *"}, "either"),
        ({"every": "500ms"}, "$.every"),
        ({"every": 1.5}, "whole seconds"),
        ({"timezone": "UTC"}, "no time zone"),
        ({"value": None}, "value"),
        ({"value": "{slot}" * 100_000}, "value_bytes_max"),
        ({"path": "/v1/schedules/mail/a%2Fb"}, "schedule's name"),
        *((cron | {"timezone": each}, "IANA") for each in (None, "localtime", "Europe", "../UTC")),
        (cron | {"cron": "* * * * * *"}, "five fields"),
        (cron | {"cron": "0 24 * * *"}, "hour"),
        (cron | {"cron": "0 0 30 2 *"}, "day-of-month"),
        (cron | {"cron": "0 0 */31 * MON#5"}, "no day"),
    ):
        assert word in declare(mail, **fields)["detail"]
    assert listed(mail)["schedules"] == []
    assert mail.ask(N1, "PUT", "/v1/kv/_kvstore/queues/s/%7Bmail%7D/tick", b"{}").status == 400


@pytest.mark.slow
def test_a_promoted_standby_goes_on_after_the_last_mirrored_slot():
    mail, standby = Mail(), Standby(seed=100, nodes=1, shards=2)
    mirror = Mirror(mail, standby, Random(0))
    mirror.restart()
    for _ in range(300):
        declare(mail)
        mail.run(0.02)
        standby.run(0.02)
        mirror.poll()
    standby.run(mail.world.now + 3)
    assert declare(standby, if_exists=True)["code"] == "read-only"
    standby.promote()
    standby.run(3.0)
    assert declare(standby, if_exists=True)["id"]
    page = standby.json("GET", "/v1/queues/mail/waiting")
    jobs = list(slots_of([Operation(0, "periodic_jobs", "mail", result=page)]).values())
    assert len(jobs) > 2
    assert all(earlier.stop == later.start for earlier, later in pairwise(jobs))
