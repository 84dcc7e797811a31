"""Work queues on real nodes, with workers in processes of their own."""

import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from chaos.checkers.schedules import check_schedules, slots_of
from chaos.history import Operation
from chaos.targets.local import LocalCluster
from kvstore.client import Client, QueueInfo
from kvstore.reserved import queue_tag
from tests.support.processes import until
from tests.support.releases import LAST_RELEASE, PROJECT, released

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

JOBS, WORKERS = 1000, 8
WORKER = """
import sys, threading
from kvstore.client import Client, ItemLost

path, manner, *endpoints = sys.argv[1:]
with Client(*endpoints, timeout=60) as kv, open(path, "a", buffering=1) as log:
    for job in kv.queue("jobs", ttl=4):
        if manner == "stuck":
            log.write(f"stuck {job.value.decode()}\\n")
            threading.Event().wait()
        try:
            job.ack()
            log.write(f"acked {job.value.decode()}\\n")
        except ItemLost:
            pass
"""
PERIODIC_WORKER = """
import sys, threading, time
from kvstore.client import Client

error_s, *endpoints = sys.argv[1:]
time.time = lambda right=time.time: right() + int(error_s)
with Client(*endpoints, timeout=60) as kv:
    kv.queue("jobs").schedule("tick", "{first_slot} {slot}", every=1)
    threading.Event().wait()
"""


def started(stack, directory, **options):
    directory.mkdir()
    cluster = stack.enter_context(LocalCluster(directory, **options))
    cluster.start()
    cluster.wait_until_served(60)
    kv = stack.enter_context(Client(*cluster.client.values(), timeout=60))
    return cluster, kv


def test_each_job_is_acknowledged_once_although_two_workers_and_the_leader_are_killed(tmp_path):
    log = tmp_path / "log"
    log.touch()

    def logged(word):
        return Counter(line.split()[1] for line in log.read_text().split("\n")[:-1] if line.startswith(word))

    with ExitStack() as stack:
        cluster, kv = started(stack, tmp_path / "cluster", shards=2)
        queue, workers = kv.queue("jobs"), []

        def start_workers(count, manner):
            for _ in range(count):
                command = [sys.executable, "-c", WORKER, log, manner, *cluster.client.values()]
                workers.append(stack.enter_context(subprocess.Popen(command)))
                stack.callback(workers[-1].kill)

        start_workers(2, "stuck")
        for number in range(JOBS):
            queue.put(str(number))
            if number == 1:
                cluster.wait_until(lambda: logged("stuck").total() == 2, 120, "two workers hold a job")
                start_workers(WORKERS - 2, "working")
            elif number == JOBS // 3:
                cluster.kill(until(lambda: cluster.leader_of_key(queue_tag(b"jobs").decode())))
            elif number == 2 * JOBS // 3:
                for worker in workers[:2]:
                    worker.kill()
        cluster.wait_until(lambda: logged("acked").total() >= JOBS, 240, "all jobs are acknowledged")
        assert queue.length() == 0
        assert logged("acked") == Counter(map(str, range(JOBS)))
        assert [worker.poll() for worker in workers[2:]] == [None] * (WORKERS - 2)


def test_a_restore_into_other_shards_has_all_items_and_keeps_their_holds(tmp_path):
    def kvctl(cluster, *words):
        endpoints = ",".join(cluster.client.values())
        subprocess.run([sys.executable, "-m", "kvstore.cli", "--endpoints", endpoints, *words], check=True)

    with ExitStack() as stack:
        old, kv = started(stack, tmp_path / "old", nodes=1, shards=1)
        queue = kv.queue("jobs", ttl=600)
        ids = [queue.put(value) for value in "abc"]
        queue.take().ack()
        held = queue.take()
        kvctl(old, "backup", "create", str(tmp_path / "backup"))
        new, restored = started(stack, tmp_path / "new", nodes=1, shards=4)
        kvctl(new, "backup", "restore", str(tmp_path / "backup"))
        queue = restored.queue("jobs")
        ids.append(queue.put("d"))
        assert (restored.queues(), sorted(set(ids))) == ([QueueInfo("jobs", 2, 1)], ids)
        jobs = [queue.take() for _ in range(2)]
        assert [(job.value, job.deliveries) for job in jobs] == [(b"c", 1), (b"d", 1)]
        assert held.id not in [job.id for job in jobs]


PROGRAM = """
import sys
from concurrent.futures import ThreadPoolExecutor
from kvstore.client import Client

def handle(job):
    ran.append(job.id)
    if len(ran) == len(ids):
        queue.stop()

for direct in (True, False):
    with Client(sys.argv[1], timeout=60, direct=direct) as kv, ThreadPoolExecutor(8) as threads:
        queue, ran = kv.queue("jobs", ttl=600), []
        ids = list(threads.map(queue.put, "v" * 40))
        if direct:
            ids += queue.put_many(["a", "b", "c"])
        queue.work(handle)
        assert (sorted(ran), queue.length()) == (sorted(ids), 0)
"""


@pytest.mark.parametrize("old", ["client", "node"])
def test_clients_and_nodes_of_different_releases_run_each_job_once(tmp_path, old):
    code = {"client": PROJECT, "node": PROJECT} | {old: released(LAST_RELEASE, tmp_path)}
    with ExitStack() as stack:
        environment = {"PYTHONPATH": str(code["node"])}
        cluster, _ = started(stack, tmp_path / "cluster", nodes=1, shards=1, environment=environment)
        subprocess.run([sys.executable, "-c", PROGRAM, cluster.client["n1"]], cwd=code["client"], check=True)


def test_each_slot_is_in_one_job_although_workers_with_wrong_clocks_and_the_leader_are_killed(tmp_path):
    with ExitStack() as stack:
        cluster, kv = started(stack, tmp_path / "cluster", shards=2)
        queue, workers = kv.queue("jobs"), []

        def wait_for_jobs():
            count = queue.length() + 4
            cluster.wait_until(lambda: queue.length() >= count, 120, "the schedule puts jobs")

        for error_s in (3600, 0, -3600):
            command = [sys.executable, "-c", PERIODIC_WORKER, str(error_s), *cluster.client.values()]
            workers.append(stack.enter_context(subprocess.Popen(command)))
            stack.callback(workers[-1].kill)
        for worker in workers[:2]:
            wait_for_jobs()
            worker.kill()
        wait_for_jobs()
        cluster.kill(until(lambda: cluster.leader_of_key(queue_tag(b"jobs").decode())))
        wait_for_jobs()
        page = kv.fetch("GET", "/v1/queues/jobs/waiting")
        history = [Operation(0, "periodic_jobs", "jobs", outcome="ok", result=page)]
        print("slots of each job:", [*map(len, slots_of(history).values())])
        assert check_schedules(history) == []
