"""Workers of Celery and RQ, while the majority of the nodes is away for longer than a request may take."""

import time

import pytest
from rq import Queue, Worker

from tests.programs.redis import tasks
from tests.programs.redis.servers import RedisNodes
from tests.programs.running import WAIT_S, eventually
from tests.programs.stores import SETTINGS

pytestmark = [pytest.mark.programs, pytest.mark.timeout(600)]

OUTAGE_S = 20


class DefaultNodes(RedisNodes):
    settings = SETTINGS


def test_idle_workers_go_on_with_the_default_settings(tmp_path):
    with DefaultNodes(tmp_path) as nodes:
        address = nodes.follower()
        with tasks.celery_worker(address, tmp_path) as app, tasks.rq_worker(address, tmp_path) as connection:
            queue = Queue(connection=connection)

            def add_in_both():
                assert app.tasks["add"].delay(1, 2).get(WAIT_S) == 3
                assert queue.enqueue(tasks.add, 1, 2).latest_result(timeout=int(WAIT_S)).return_value == 3

            add_in_both()
            eventually(lambda: [worker.get_state() for worker in Worker.all(connection)] == ["idle"])
            eventually(lambda: connection.info()["blocked_clients"] == 2)
            lose_majority(nodes, address)
            add_in_both()


def test_busy_workers_go_on_if_requests_may_take_longer_than_the_outage(empty_nodes, tmp_path):
    address = empty_nodes.follower()
    with tasks.celery_worker(address, tmp_path) as app, tasks.rq_worker(address, tmp_path) as connection:
        queue = Queue(connection=connection)
        results = [app.tasks["work_slowly"].delay(address) for _ in range(2)]
        jobs = [queue.enqueue(tasks.work_slowly, address) for _ in range(2)]
        eventually(lambda: connection.llen("begun") >= 2)
        lose_majority(empty_nodes, address)
        assert [result.get(WAIT_S) for result in results] == ["done"] * 2
        eventually(lambda: all(job.is_finished for job in jobs))
        assert connection.llen("begun") == 4


def lose_majority(nodes, spared):
    for name, address in nodes.cluster.redis.items():
        if address != spared:
            nodes.cluster.kill(name)
    time.sleep(OUTAGE_S)
    nodes.heal()
