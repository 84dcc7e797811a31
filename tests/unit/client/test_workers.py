"""Workers, failing jobs, and jobs in transactions, in both clients."""

# ruff: noqa: F811 - fixtures

import asyncio
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import msgpack
import pytest

from kvstore.client import (
    AsyncClient,
    Client,
    Denied,
    InvalidArgument,
    ItemLost,
    QueueInfo,
    QueueItem,
    op,
    when,
)
from kvstore.client.queues import Retries
from tests.support.either_client import cluster, kv, loop_over  # noqa: F401
from tests.support.forks import forks_with_threads
from tests.support.live_cluster import problem
from tests.support.processes import until


def turns(cluster):
    return [msgpack.unpackb(seen.body) for seen in cluster.seen if seen.target.endswith("/turn")]


def test_a_failing_job_backs_off_and_becomes_a_dead_letter_with_its_error(kv, cluster, monkeypatch):
    logged = []  # Not `caplog`: pytest-xdist cannot send a report that has a lone surrogate.
    monkeypatch.setattr("kvstore.client.base.queue.log.exception", lambda *parts: logged.append(parts))
    queue = kv.queue("q", retry_after=0.001, backoff=4, max_retry_after=0.01, max_deliveries=3)
    item_id = queue.put(b"\xff")

    def fail(job):
        if job.deliveries == 3:
            queue.stop()
        raise ValueError("é & \udcff" + "x" * 100_000)

    queue.work(fail, concurrency=1)
    until(lambda: queue.info().dead)
    delays = {
        seen.target.split("delay=")[1].split("&")[0] for seen in cluster.seen if "/release" in seen.target
    }
    assert (delays, len(logged)) == ({"1ms", "4ms", "10ms"}, 3)
    [dead] = queue.dead_letters()
    assert (dead.id, dead.deliveries, dead.error[:23]) == (item_id, 3, "ValueError: é & \\udcffx")
    assert (queue.retry_dead(item_id + 1), queue.retry_dead(item_id)) == (0, 1)
    assert queue.peek() == QueueItem(item_id, b"\xff", 0)
    kv.queue("q", max_deliveries=1).take().release(error="no")
    assert (queue.dead_letters(limit=1)[0].error, queue.delete_dead(), kv.queues()) == ("no", 1, [])


def test_options_of_retries_are_checked_and_a_delay_never_overflows():
    assert Retries.of(1, 2, "1h", None).delay_s(10**6) == 3600
    with Client("127.0.0.1:1") as kv:
        for name, wrong in (
            ("backoff", True),
            ("backoff", 0.5),
            ("max_deliveries", 0),
            ("max_deliveries", 10**6 + 1),
            ("max_retry_after", "2d"),
        ):
            with pytest.raises(InvalidArgument, match=name):
                kv.queue("q", **{name: wrong})
        with pytest.raises(InvalidArgument, match="concurrency"):
            kv.queue("q").work(print, concurrency=0)


@pytest.mark.slow
def test_a_delayed_item_is_held_and_counts_compare_and_print(kv):
    queue = kv.queue("q")
    queue.put("later", delay="1h")
    kv.commit([], [op.enqueue("q", "later", delay="1h")])
    assert queue.peek() is None
    queue.put("now")
    counts = queue.info()
    assert (counts, repr(counts)) == (QueueInfo("q", 1, 2), "QueueInfo(name='q', waiting=1, held=2)")
    assert counts.oldest_s >= 0
    with pytest.warns(RuntimeWarning, match="give wait="):
        queue.take(timeout=60).ack()


def test_a_retried_transaction_acknowledges_and_enqueues_once(kv, cluster):
    shop, runs = kv.namespace("shop/"), []
    shop.commit([], [op.put("total", "0"), op.enqueue("in", "5")])

    def book(t):
        t.put("total", str(int(t.get("total").value) + int(job.value)))
        t.enqueue(shop.queue("out"), b"\xff")
        t.enqueue("out", b"\xff")
        t.ack(job)
        t.ack(job)
        runs.append(t)
        if len(runs) == 1:
            cluster.ask("PUT", "/v1/kv/shop/total", 100)

    with shop.queue("in").take() as job:
        shop.transact(book)
    with pytest.raises(ItemLost):
        shop.transact(book)
    assert (len(runs), shop.get("total").text, shop.queues()) == (3, "105", [QueueInfo("out", 2, 0)])
    assert not [seen for seen in cluster.seen if seen.target.endswith("/ack")]


@pytest.mark.slow
def test_only_the_branch_that_ran_ends_a_job(kv):
    [item_id] = kv.commit([], [op.enqueue("q", "1")]).results
    job = kv.queue("q").take()
    ack = op.ack(getattr(job, "target", job))
    assert (bool(kv.commit([when("a").exists()], [ack])), job.is_held) == (False, True)
    with pytest.raises(TypeError, match="commit"), kv.batch() as batch:
        batch.add(ack)
    assert (kv.commit([when("a").exists()], [], [ack]).results, job.is_held) == ((item_id,), False)


@pytest.mark.slow
def test_a_loop_outlasts_a_lost_hold_but_an_explicit_ack_raises(kv, caplog):
    queue = kv.queue("q")
    jobs = loop_over(queue)
    queue.put("1")
    with next(jobs):
        queue.delete()
    assert "may run again" in caplog.text
    queue.put("2")
    job = next(jobs)
    queue.delete()
    with pytest.raises(ItemLost), job:
        job.ack()
    queue.stop()
    assert list(jobs) == []


@pytest.mark.slow
def test_work_outlasts_an_outage_and_stop_ends_its_waits_but_not_its_jobs(kv, cluster):
    queue, all_run, may_end = kv.queue("q"), threading.Barrier(3), threading.Event()
    failures = iter([problem(504, "outcome-unknown", reason="session-unknown")] * 3)
    cluster.before = lambda seen: next(failures, None) if "/turn" in seen.target else None
    with ThreadPoolExecutor(1) as thread:
        working = thread.submit(queue.work, lambda job: (all_run.wait(60), may_end.wait(60)), concurrency=3)
        until(lambda: any(turn["wait"] for turn in turns(cluster)))
        queue.put("1"), queue.put("2")
        all_run.wait(60)
        until(lambda: cluster.waiting_takes() == 1)
        cluster.seen.clear()
        queue.stop()
        until(lambda: any("withdraw" in seen.target for seen in cluster.seen))
        queue.put("3")
        assert not working.done()
        may_end.set()
    assert (working.result(), queue.length()) == (None, 1)
    with queue.take() as job:
        assert (job.text, job.deliveries) == ("3", 1)


@pytest.mark.slow
def test_work_raises_an_error_that_will_not_pass_and_ends_at_close(kv, cluster):
    queue = kv.queue("q")
    cluster.before = lambda seen: problem(403, Denied.code) if "/turn" in seen.target else None
    with pytest.raises(Denied):
        queue.work(print)
    cluster.before = lambda seen: None
    cluster.seen.clear()
    with ThreadPoolExecutor(1) as thread:
        working = thread.submit(queue.work, print)
        until(cluster.waiting_takes)
        kv.close()
    assert working.result() is None


@forks_with_threads
def test_a_child_that_a_job_forks_has_the_programs_own_handler_of_sigterm(cluster):
    def state():
        return signal.getsignal(signal.SIGTERM), signal.pthread_sigmask(signal.SIG_BLOCK, [])

    def fork(job):
        queue.stop()
        for is_killed in (False, True):
            if not (child := os.fork()):
                os._exit(time.sleep(60) or 2 if is_killed else state() != before)
            if is_killed:
                os.kill(child, signal.SIGTERM)
            ends.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        ends.append(state()[1])

    before, ends = state(), []
    with Client(*cluster.endpoints, timeout=60) as kv:
        (queue := kv.queue("q")).put("1")
        queue.work(fork, concurrency=1)
    assert ends == [0, -signal.SIGTERM, before[1]]


@pytest.mark.slow
def test_sigterm_ends_workers_after_their_jobs_and_reaches_the_programs_handler(cluster):
    async def terminate(job):
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0)

    async def work():
        async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
            await kv.queue("r").put("1")
            await asyncio.gather(kv.queue("idle").work(terminate), kv.queue("r").work(terminate))

    def own(number, frame):
        came.append(number)

    came, previous = [], signal.signal(signal.SIGTERM, own)
    try:
        with Client(*cluster.endpoints, timeout=60) as kv:
            kv.queue("q").put("1")
            kv.queue("q").work(lambda job: signal.raise_signal(signal.SIGTERM))
            asyncio.run(work())
            assert (kv.queues(), len(came), signal.getsignal(signal.SIGTERM)) == ([], 2, own)
    finally:
        signal.signal(signal.SIGTERM, previous)


@pytest.mark.slow
async def test_a_job_whose_handler_is_cancelled_or_never_runs_is_not_acknowledged(cluster):
    async def cancel(job):
        working.cancel()
        await asyncio.Event().wait()

    async def forget(job):
        queue.stop()
        return cancel(job)

    async with AsyncClient(*cluster.endpoints, timeout=60) as akv:
        queue = akv.queue("q", ttl=600, retry_after=0)
        await queue.put("1")
        await asyncio.wait([working := asyncio.create_task(queue.work(cancel, concurrency=1))])
        with pytest.raises(TypeError, match="async def"):
            await queue.work(repr, concurrency=1)
        await queue.work(forget, concurrency=1)
    with Client(*cluster.endpoints, timeout=60) as kv:
        for handler in (lambda job: (yield), lambda job: (byte for byte in job.value)):
            with pytest.raises(TypeError, match="generator"):  # the first costs no delivery
                kv.queue("q", retry_after=0).work(handler, concurrency=1)
        with kv.queue("q").take(wait=60) as job:
            assert (working.cancelled(), job.deliveries) == (True, 5)


def test_jobs_that_may_have_died_together_are_kept_apart(kv, cluster):
    queue, takes_before, all_run = kv.queue("q", ttl=600), [], threading.Barrier(3)
    for value in "abcde":
        queue.put(value)
    cluster.ask("POST", "/v1/queues/q/turn", {"take": 2, "ttl": 1})
    cluster.advance(2)
    cluster.seen.clear()

    def ttls():
        return [ttl for turn in turns(cluster) for ttl in turn["ttl"]]

    def handle(job):
        if job.deliveries > 1:
            takes_before.append(len(ttls()))
        else:
            all_run.wait(60)
            queue.stop()

    queue.work(handle, concurrency=3)
    assert (takes_before, set(ttls())) == ([1, 2], {"600000ms", "800000ms", "1000000ms"})


@pytest.mark.slow
def test_a_long_redelivery_does_not_keep_a_new_worker_from_other_jobs(kv, cluster):
    queue = kv.queue("q", ttl=1)
    both_run = threading.Barrier(2, queue.stop)
    queue.put("1"), queue.put("2")
    cluster.ask("POST", "/v1/queues/q/take?ttl=1")
    cluster.advance(2)
    queue.work(lambda job: both_run.wait(60), concurrency=2)
    assert not both_run.broken


@pytest.mark.slow
@pytest.mark.parametrize("commits", [True, False])
def test_a_renewal_that_overtakes_a_commit_is_a_loss_only_if_that_fails(kv, cluster, caplog, commits):
    def overtake(seen):
        if seen.target.endswith("/keepalive") and any("/txn" in each.target for each in cluster.seen):
            return problem(404, ItemLost.code)
        return problem(503, "unavailable") if "/txn" in seen.target and job.is_held else None

    kv.queue("q").put("1")
    taken = kv.queue("q", ttl=6).take()
    job, cluster.before = getattr(taken, "target", taken), overtake
    kv.commit([] if commits else [when("a").exists()], [op.ack(job)])
    until(lambda: commits or "was lost" in caplog.text)
    kv.close()
    assert (job.lost.is_set(), "was lost" in caplog.text) == (not commits, not commits)
