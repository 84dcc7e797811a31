"""What becomes of a job after its handler has ended, in both clients."""

# ruff: noqa: F811 - fixtures

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from kvstore.client import InvalidArgument, op
from kvstore.errors import DiskFull, ReadOnly
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import problem
from tests.support.processes import until


@contextmanager
def working(queue, handler, **options):
    with ThreadPoolExecutor(1) as thread:
        work = thread.submit(queue.work, handler, **options)
        try:
            yield
        finally:
            queue.stop()
    work.result()


def acknowledges(seen, job):
    return seen.target.endswith(f"{job._token}/ack") or job._token.encode() in seen.body


def counts(cluster):
    found = cluster.ask("GET", "/v1/queues/q")
    return found["waiting"], found["held"]


def test_a_close_waits_for_the_acknowledgements_of_finished_jobs(kv, cluster, caplog):
    def refuse_until_close(seen):
        if not kv._driver.is_finishing and any(acknowledges(seen, job) for job in jobs):
            return problem(503, "no-leader")
        return None

    queue, jobs, all_run = kv.queue("q", ttl=600), [], threading.Barrier(4)
    queue.put_many(["job"] * 5)
    cluster.before = refuse_until_close
    with working(queue, lambda job: (jobs.append(job), all_run.wait(60)), concurrency=4):
        until(lambda: sum(job._is_settled for job in jobs) == 4)
        kv.close()
        assert counts(cluster) == (1, 0)
    assert (len(jobs), caplog.text) == (4, "")


def test_a_close_waits_for_the_end_of_a_block(kv, cluster):
    queue = kv.queue("q", ttl=600)
    queue.put("1")
    job = queue.take()
    cluster.before = lambda seen: None if kv._driver.is_finishing else problem(503, "no-leader")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(job.__exit__, None, None, None)
        until(lambda: any(acknowledges(seen, job) for seen in cluster.seen))
        kv.close()
    assert counts(cluster) == (0, 0)


def test_a_close_gives_up_after_the_timeout(kv, cluster, caplog):
    queue, jobs = kv.queue("q", ttl=600), []
    queue.put("1")
    cluster.before = lambda seen: problem(503, "no-leader") if jobs and acknowledges(seen, *jobs) else None
    with working(queue, jobs.append, concurrency=1):
        until(lambda: jobs and any(acknowledges(seen, *jobs) for seen in cluster.seen))
        kv._driver.timeout_s = 0.05
        kv.close()
    assert "its acknowledgement failed" in caplog.text


@pytest.mark.slow
def test_a_blocked_acknowledgement_is_renewed_and_delays_no_other_job(kv, cluster):
    def block(seen):
        if seen.target == "/v1/txn":
            return problem(400, "invalid-argument")
        if blocked and acknowledges(seen, *blocked):
            is_sent.set()
            is_decided.wait(100)
        return None

    def handle(job):
        if job.text == "bad":
            blocked.append(job)
            with suppress(InvalidArgument):
                kv.commit([], [op.ack(job)])

    queue, blocked, is_sent, is_decided = kv.queue("q", ttl=6), [], threading.Event(), threading.Event()
    queue.put("bad")
    cluster.before = block
    with working(queue, handle, concurrency=3):
        assert is_sent.wait(60)
        cluster.seen.clear()
        queue.put_many(["good"] * 10)
        until(lambda: counts(cluster) == (0, 1))
        until(lambda: cluster.requests("PUT", f"/v1/queues/q/{blocked[0]._token}/keepalive"))
        is_decided.set()
    assert counts(cluster) == (0, 0)


@pytest.mark.parametrize("kind", [DiskFull, ReadOnly])
def test_only_a_refusal_of_another_cluster_uses_up_a_delivery(kv, kind, monkeypatch):
    def handle(job):
        raise RuntimeError from errors.pop()

    monkeypatch.setattr("kvstore.client.base.worker.PAUSE_S", 0)
    queue = kv.queue("q", retry_after=0, max_deliveries=1)
    queue.put("1")
    errors = [kind(), kind(cluster="other"), kind(cluster=kv._driver.core.routes.cluster), kind()]
    with working(queue, handle, concurrency=1):
        until(queue.dead_letters)
    assert len(errors) == 1
