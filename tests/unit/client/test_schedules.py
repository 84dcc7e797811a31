"""Periodic jobs in both clients."""

# ruff: noqa: F811 - fixtures

import subprocess
import sys
from datetime import UTC, datetime, timedelta
from itertools import count, pairwise

import pytest

from kvstore.client import Client, InvalidArgument
from kvstore.client.base import scheduler
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import Drop, problem
from tests.support.processes import until


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(scheduler, "LOOK_S", 0.02)
    monkeypatch.setattr(scheduler, "PAUSE_S", 0.02)


def declarations(cluster, name="tick"):
    return sum(seen.method == "PUT" and seen.target.endswith(f"/{name}") for seen in cluster.seen)


def wait_for_declarations(cluster, name="tick"):
    before = declarations(cluster, name)
    until(lambda: declarations(cluster, name) > before + 5)


@pytest.mark.slow
def test_two_workers_whose_answers_get_lost_put_each_slot_once(kv, cluster):
    numbers = count()

    def lose(seen):
        if seen.method == "PUT" and next(numbers) % 3 == 0:
            raise Drop

    cluster.after = lose
    with Client(*cluster.endpoints) as other:
        for client in (kv, other):
            client.queue("q").schedule("tick", "{first_slot} {slot}", every=timedelta(seconds=1))
        until(lambda: other.queue("q").length() >= 3)
    jobs = [[*map(datetime.fromisoformat, each.text.split())] for each in kv.queue("q").waiting()]
    assert {later[0] - earlier[1] for earlier, later in pairwise(jobs)} == {timedelta(seconds=1)}


def test_a_schedule_is_listed_and_removed_within_its_namespace(kv):
    shop = kv.namespace("shop/")
    shop.queue("q").schedule("new-year", b"\xff", cron="0 0 1 1 *", timezone="Asia/Tokyo")
    [found] = shop.schedules()
    assert (found.queue, found.name, found.every_s, found.last_slot) == ("q", "new-year", None, None)
    assert found.next_slot == datetime(found.next_slot.year, 12, 31, 15, tzinfo=UTC)
    assert ([each.queue for each in kv.schedules()], shop.schedules("r")) == (["shop/q"], [])
    assert [each.queue("q").unschedule("new-year") for each in (kv, shop, shop)] == [False, True, False]


def test_a_mistake_is_raised_and_declares_nothing(kv):
    for name, options in (("", {"every": 1}), ("tick", {}), ("tick", {"cron": "0 3 * * *"})):
        with pytest.raises(InvalidArgument):
            kv.queue("q").schedule(name, "v", **options)
    assert kv.schedules() == []


def test_a_removal_holds_against_a_running_worker_until_another_declares_it(kv, cluster, caplog):
    kv.queue("q").schedule("tick", "v", every="1h")
    with Client(*cluster.endpoints) as operator:
        assert operator.queue("q").unschedule("tick")
        wait_for_declarations(cluster)
        assert (operator.schedules(), caplog.text.count("has no schedule 'tick'")) == ([], 1)
        operator.queue("q").schedule("tick", "v", every="2h")
    until(lambda: kv.schedules()[0].every_s == 3600)


def test_a_removal_holds_against_a_worker_that_started_at_a_full_quota(kv, cluster):
    refusal = problem(507, "quota-exceeded", schedule_exists=True)
    cluster.before = lambda seen: refusal if seen.method == "PUT" else None
    kv.queue("q").schedule("tick", "v", every="1h")
    cluster.before = lambda seen: None
    wait_for_declarations(cluster)
    assert kv.schedules() == []


def test_a_schedule_without_room_in_its_quota_is_created_once_there_is_room(kv, caplog):
    kv.fetch("PUT", "/v1/quotas/q", {"queue": "q", "max_keys": 0})
    kv.queue("q").schedule("tick", "v", every="1h")
    assert (kv.schedules(), "quota q allows 0 keys" in caplog.text) == ([], True)
    kv.fetch("DELETE", "/v1/quotas/q")
    until(kv.schedules)


FORKING = """
import os, sys, time
from kvstore.client import Client

def wait_for_jobs(queue):
    before = queue.length()
    while queue.length() < before + 2:
        time.sleep(0.05)

with Client(sys.argv[1]) as kv:
    queue = kv.queue("q")
    queue.schedule("tick", "v", every="1s")
    if (child := os.fork()) == 0:
        queue.stop()
        kv.close()
        os._exit(0)
    os.waitpid(child, 0)
    wait_for_jobs(queue)
    print("the parent keeps it", flush=True)
    if os.fork():
        os._exit(0)
    queue.schedule("tick", "v", every="1s")
    wait_for_jobs(queue)
    print("the daemon keeps it", flush=True)
"""


@pytest.mark.slow
def test_a_forked_worker_does_not_end_its_parents_schedule_and_a_daemon_can_take_it_over(cluster):
    command = [sys.executable, "-c", FORKING, cluster.endpoints[0]]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=120, check=True)
    assert done.stdout == "the parent keeps it\nthe daemon keeps it\n"


def test_a_worker_starts_while_the_store_refuses_and_declares_later(kv, cluster, caplog):
    cluster.before = lambda seen: problem(507, "disk-full") if seen.method == "PUT" else None
    kv.queue("q").schedule("tick", "v", every="1h")
    wait_for_declarations(cluster)
    assert (kv.schedules(), caplog.text.count("the schedule 'tick' of queue 'q' puts no job")) == ([], 1)
    cluster.before = lambda seen: None
    until(kv.schedules)


@pytest.mark.parametrize("end", ["stop", "unschedule", "another declaration"])
def test_a_declaration_ends(kv, cluster, end):
    queue = kv.queue("q")
    kv.queue("other").schedule("clock", "v", every="1h")
    queue.schedule("tick", "v", every="1h")
    if end == "unschedule":
        queue.unschedule("tick")
    elif end == "stop":
        queue.stop()
    else:
        (newer := kv.queue("q")).schedule("tick", "v", every="2h")
        newer.stop()
    before = declarations(cluster)
    wait_for_declarations(cluster, "clock")
    assert declarations(cluster) <= before + 2  # Each may have had a request under way.
