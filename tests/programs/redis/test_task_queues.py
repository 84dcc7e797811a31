"""Celery, with the store as its broker and its backend; RQ; and the streams of taskiq and FastStream."""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest
import redis
from celery import chord
from rq import Queue, Retry, Worker

from tests.programs import installed
from tests.programs.redis import tasks
from tests.programs.redis.servers import url_of
from tests.programs.running import WAIT_S, Program, eventually

TASKS = 1000
KILLS = 5


def test_celery_runs_a_task_a_countdown_and_a_chord_and_answers_a_ping(server, tmp_path):
    with tasks.celery_worker(server.address, tmp_path) as app:
        add, total, now = (app.tasks[name] for name in ("add", "total", "now"))
        first = add.delay(1, 2)
        assert first.get(WAIT_S) == 3
        due = time.time() + 1
        later = now.apply_async(countdown=1)
        summed = chord(add.s(number, number) for number in range(20))(total.s())

        server.disturb()

        assert summed.get(WAIT_S) == 380
        assert later.get(WAIT_S) >= due
        assert app.control.ping(["w@test"], timeout=WAIT_S) == [{"w@test": {"ok": "pong"}}]
        assert app.AsyncResult(first.id).result == 3
        with pytest.raises(TypeError):
            add.delay(1, "2").get(WAIT_S)


def test_rq_runs_a_job_a_dependency_a_retry_and_a_delay(server, tmp_path):
    with tasks.rq_worker(server.address, tmp_path, "--with-scheduler") as connection:
        queue = Queue(connection=connection)
        assert queue.enqueue(tasks.add, 1, 2).latest_result(timeout=int(WAIT_S)).return_value == 3
        due = time.time() + 1
        # The scheduler counts in whole seconds.
        later = queue.enqueue_in(timedelta(seconds=2), tasks.now)
        dependent = queue.enqueue(tasks.now, depends_on=later)
        retried = queue.enqueue(tasks.fail_until_the_last_try, retry=Retry(2))

        server.disturb()

        failed = queue.enqueue(tasks.add, 1, "2")
        eventually(lambda: dependent.is_finished and retried.is_finished and failed.is_failed)
        assert due <= later.return_value() <= dependent.return_value()
        assert retried.return_value() == "at last"
        assert "TypeError" in failed.latest_result().exc_string
        assert queue.failed_job_registry.get_job_ids() == [failed.id]
        assert [worker.queue_names() for worker in Worker.all(connection)] == [["default"]]


@pytest.mark.programs
def test_celery_loses_no_task_through_five_kills(empty_nodes, tmp_path):
    address = empty_nodes.follower()
    with tasks.celery_worker(address, tmp_path) as app:
        enqueue_through_kills(empty_nodes, address, app.tasks["record"].delay)


@pytest.mark.programs
@pytest.mark.timeout(900)
def test_rq_loses_no_job_through_five_kills(empty_nodes, tmp_path):
    address = empty_nodes.follower()
    with tasks.rq_worker(address, tmp_path, "--worker-class", "rq.SimpleWorker") as connection:
        queue = Queue(connection=connection)
        enqueue_through_kills(empty_nodes, address, lambda *given: queue.enqueue(tasks.record, *given))


@pytest.mark.programs
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["taskiq", "faststream"])
def test_a_consumer_group_loses_no_job_through_five_kills(empty_nodes, tmp_path, name):
    address = empty_nodes.follower()
    packages = installed.pypi("taskiq==0.13.0", "taskiq-redis==1.2.4", "faststream[redis]==0.7.8")
    command = [sys.executable, "-P", Path(__file__).with_name("stream_workers.py"), name, url_of(address)]
    with Program(command, tmp_path / "worker.log", env=os.environ | {"PYTHONPATH": str(packages)}) as worker:

        def enqueue(_, number):
            print(number, file=worker.process.stdin, flush=True)
            assert worker.lines(1) == ["enqueued"]

        enqueue_through_kills(empty_nodes, address, enqueue)
        with redis.from_url(url_of(address)) as client:
            eventually(lambda: client.xpending("jobs", "workers")["pending"] == 0)
            [group] = client.xinfo_groups("jobs")
            assert (group["entries-read"], group["lag"]) == (TASKS, 0)


def enqueue_through_kills(nodes, address, enqueue):
    """Each kill comes in the midst of enqueueing and working. Every task must run exactly once."""
    url, share = url_of(address), TASKS // KILLS
    with redis.from_url(url) as client:
        for number in range(TASKS):
            if number % share == 0:
                nodes.heal(address)
            if number % share == share // 2:
                eventually(lambda number=number: client.llen("done") > number - share // 2)
                nodes.kill_leader(address)
            enqueue(url, number)
        for count in range(share, TASKS + 1, share):
            eventually(lambda count=count: client.llen("done") >= count)
        assert sorted(map(int, client.lrange("done", 0, -1))) == list(range(TASKS))
