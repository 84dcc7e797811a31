"""Shared requests, stops and time limits of workers and producers, in both clients."""

# ruff: noqa: F811 - fixtures

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from kvstore.base.config import Limits
from kvstore.client import AsyncClient, Client, ItemLost, OutcomeUnknown, QueueItem, TooLarge, op
from kvstore.client.queue_takes import Received
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import Drop, LiveCluster, problem
from tests.support.processes import until


def asked(cluster, ending):
    return sum(seen.target.endswith(ending) for seen in cluster.seen)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["none", "lost replies"])
def test_each_job_runs_once_and_none_is_prefetched(kv, cluster, fault):
    queue, ran, held, numbers = kv.queue("q", ttl=600), [], [], count()

    def lose(seen):
        if seen.target.endswith(("/turn", "/batch")) and next(numbers) % 3 == 0:
            raise Drop

    def handle(job):
        held.append(cluster.ask("GET", "/v1/queues/q")["held"])
        ran.append((job.id, job.deliveries))
        if len(ran) == len(ids):
            queue.stop()

    if fault == "lost replies":
        cluster.after = lose
    with Client(*cluster.endpoints, timeout=60) as producer:
        ids = producer.queue("q").put_many(["job"] * 20)
    queue.work(handle, concurrency=4)
    assert (sorted(ran), queue.length(), max(held) <= 4) == ([(each, 1) for each in ids], 0, True)
    assert not asked(cluster, "/ack")


def test_an_acknowledgement_does_not_wait_for_a_poll(kv, cluster, monkeypatch):
    monkeypatch.setattr("kvstore.client.slots.POLL_S", 60)
    queue = kv.queue("q")
    queue.put("1")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(queue.work, lambda job: until(cluster.waiting_takes))
        until(lambda: not queue.length())
        queue.stop()
    assert (
        asked(cluster, "/turn")
        - sum("KV-Attempt" in seen.headers for seen in cluster.seen if "/turn" in seen.target)
        == 3
    )


def test_a_job_that_was_given_back_idles_no_other_thread(kv):
    queue = kv.queue("q", ttl=600)
    all_run = threading.Barrier(3, queue.stop)
    queue.put_many(["1", "2", "3"])
    queue.take().release()
    queue.work(lambda job: all_run.wait(60), concurrency=3)
    assert not all_run.broken


@pytest.mark.parametrize("during", ["/turn", "/keepalive"])
def test_a_stop_runs_a_received_job_and_withdraws_an_unanswered_take(kv, cluster, monkeypatch, during):
    monkeypatch.setattr(Received, "needs_renewal", True)
    queue, ran = kv.queue("q", ttl=600, max_deliveries=1), []

    def stop(seen):
        if seen.target.endswith(during):
            queue.stop()
            until(lambda: during != "/turn" or asked(cluster, "withdraw=1"))

    queue.put("1")
    cluster.after = stop
    queue.work(ran.append)
    until(lambda: not queue.info().held)
    assert (len(ran), queue.length(), queue.info().dead) == ((0, 1, 0) if during == "/turn" else (1, 0, 0))


def test_a_late_thread_loses_its_job_and_is_not_waited_for(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.client.blocking.worker.STUCK_S", 0)
    late, may_end = [], threading.Event()

    def hang(job):
        late.append(job)
        if len(late) == 3:
            queue.stop()
        may_end.wait()

    with Client(*cluster.endpoints, timeout=60) as kv:
        queue = kv.queue("q", ttl=600, retry_after=0, max_deliveries=3)
        queue.put("1")
        for _ in range(2):
            with pytest.raises(TimeoutError, match="all threads"):
                queue.work(hang, concurrency=1, time_limit=0.01)
        queue.work(hang, concurrency=2, time_limit=0.01)
        assert [(job.deliveries, job.lost.is_set()) for job in late] == [(1, True), (2, True), (3, True)]
        for end in (late[2].ack, lambda: kv.commit([], [op.ack(late[2])])):
            with pytest.raises(ItemLost, match="time limit"):
                end()
        may_end.set()
        until(queue.dead_letters)
        assert "time limit of 0.01 s" in queue.dead_letters()[0].error


@pytest.mark.parametrize(("stuck_s", "ran"), [(0, [1]), (600, [1, 2, 3, 4])])
def test_an_item_holds_one_thread_at_most(cluster, monkeypatch, stuck_s, ran):
    """With `stuck_s`, each late thread returns once its delivery has ended in the store."""
    monkeypatch.setattr("kvstore.client.blocking.worker.STUCK_S", stuck_s)
    deliveries, may_end = [], threading.Event()

    def hang(job):
        deliveries.append(job.deliveries)
        job.lost.wait()
        if stuck_s:
            until(lambda: all(each.deliveries > job.deliveries for each in queue.running()))
        else:
            may_end.wait()

    with Client(*cluster.endpoints, timeout=60) as kv, ThreadPoolExecutor() as threads:
        queue = kv.queue("q", ttl=600, retry_after=0, max_deliveries=4)
        queue.put("hangs")
        working = threads.submit(queue.work, hang, concurrency=2, time_limit=0.01)
        until(lambda: working.done() or queue.dead_letters())
        queue.stop()
        may_end.set()
        working.result()
    assert deliveries == ran


def test_an_item_whose_hold_ran_out_within_the_time_limit_runs_again(cluster):
    deliveries, may_end = [], threading.Event()

    def handle(job):
        deliveries.append(job.deliveries)
        if job.deliveries == 1:
            cluster.advance(1300)
            may_end.wait()

    with Client(*cluster.endpoints, timeout=60) as kv, ThreadPoolExecutor() as threads:
        queue = kv.queue("q", ttl=600, retry_after=0, max_deliveries=2)
        queue.put("slow")
        working = threads.submit(queue.work, handle, concurrency=2, time_limit=600)
        try:
            until(lambda: len(deliveries) == 2 or queue.dead_letters())
        finally:
            queue.stop()
            may_end.set()
        working.result()
        assert (deliveries, queue.dead_letters()) == ([1, 2], [])


async def test_a_late_coroutine_is_cancelled_and_its_slot_goes_on(cluster):
    async def hang(job):
        if job.deliveries == 3:
            queue.stop()
            time.sleep(0.02)  # noqa: ASYNC251 - the timer cannot fire meanwhile
            return
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:  # Returning now must not acknowledge the job.
            lost.append(job.lost.is_set())

    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        queue, lost = kv.queue("q", ttl=600, retry_after=0), []
        await queue.put("1")
        await queue.work(hang, concurrency=1, time_limit=0.01)
        assert (lost, await queue.length()) == ([True, True], 1)


async def test_puts_share_requests_and_each_has_its_own_outcome():
    with LiveCluster(limits=Limits(value_bytes_max=2000)) as cluster:
        async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
            ids = await asyncio.gather(*(kv.queue("q").put("v") for _ in range(20)))
            assert (ids, asked(cluster, "/items")) == (sorted(set(ids)), 0)
            queue, values = kv.queue("q"), ["a", "b" * 2001, "c"]
            outcomes = await asyncio.gather(*map(queue.put, values), return_exceptions=True)
            assert list(map(type, outcomes)) == [int, TooLarge, int]
            with pytest.raises(OutcomeUnknown, match="only 1 of 3") as raised:
                await queue.put_many(values)
            assert (raised.value.fields["ids"], await queue.length()) == ([ids[-1] + 3, None, None], 23)
            with pytest.raises(TypeError, match="use put"):
                await queue.put_many("abc")


def test_puts_that_may_have_been_applied_are_not_sent_again_one_by_one(kv, cluster):
    def lose(seen):
        if seen.target.endswith("q/batch"):
            cluster.before, cluster.after = lambda _: problem(404, "not-found"), lambda _: None
            raise Drop

    cluster.after = lose
    with pytest.raises(OutcomeUnknown):
        kv.queue("q").put_many(["1", "2"])
    assert not asked(cluster, "/items")


def test_held_items_are_listed_and_cancelled(kv):
    queue = kv.queue("q", ttl=600)
    ids = [queue.put("now"), *queue.put_many([b"\xff"] * 101, delay="1h")]
    job, [running], delayed = queue.take(), queue.running(), queue.delayed()
    assert ([each.id for each in (running, *delayed)], running.text, delayed[0].age_s) == (ids, "now", None)
    assert (queue.cancel(job.id), queue.cancel(job.id)) == (True, False)
    with pytest.raises(ItemLost):
        job.ack()


def test_waiting_items_are_listed_and_cancelled_within_a_namespace(kv):
    queue, other = kv.namespace("t/").queue("q", ttl=600), kv.queue("q")
    ids = queue.put_many([b"\xff"] * 103)
    assert (other.waiting(), other.cancel(ids[1])) == ([], False)
    with queue.take():
        assert [queue.cancel(each, if_unstarted=True) for each in (ids[0], ids[2])] == [False, True]
    assert [each.id for each in queue.waiting()] == [ids[1], *ids[3:]]
    assert queue.waiting(limit=1) == [QueueItem(ids[1], b"\xff", 0)]


def test_a_cancel_whose_answer_is_lost_still_says_that_it_has_cancelled(kv, cluster):
    queue = kv.queue("q")
    item_id = queue.put_many(["a", "b"])[1]

    def lose_the_first(seen):
        if "/cancel" in seen.target and asked(cluster, f"id={item_id}") == 1:
            raise Drop

    cluster.after = lose_the_first
    assert (queue.cancel(item_id), queue.length(), asked(cluster, f"id={item_id}")) == (True, 1, 2)
