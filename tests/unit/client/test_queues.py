"""Work queues in both clients."""

# ruff: noqa: F811 - fixtures

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import AsyncClient, Client, InvalidArgument, ItemLost, QueueInfo, TooLarge, Unavailable
from kvstore.client.blocking.http import Pool
from kvstore.service.coordination import queues
from tests.support.either_client import cluster, kv, loop_over  # noqa: F401
from tests.support.live_cluster import Drop, problem
from tests.support.processes import until


def test_items_come_in_order_and_a_block_acknowledges_or_gives_back(kv):
    queue = kv.queue("a/{b}", retry_after=0)
    ids = [queue.put(value) for value in ("one", b"\xff", "")]
    job = queue.take()
    assert job.text == "one"
    assert (job.is_held, queue.info(), queue.length()) == (True, QueueInfo("a/{b}", 2, 1), 3)
    with pytest.raises(ZeroDivisionError), job:
        raise ZeroDivisionError
    seen = []
    while job := queue.take(wait=0):
        with job:
            seen.append((job.id, job.value, job.deliveries))
    assert seen == list(zip(ids, (b"one", b"\xff", b""), (2, 1, 1), strict=True))
    assert queue.take(wait=0.05) is None
    assert kv.queues() == []


@pytest.mark.slow
def test_a_job_ends_once(kv):
    queue = kv.queue("q")
    queue.put("1")
    with queue.take() as job:
        job.release()
    with pytest.raises(RuntimeError, match="given back already"):
        job.ack()
    job = queue.take()
    job.ack()
    job.ack()
    with pytest.raises(RuntimeError, match="has ended"), job:
        pass
    with pytest.raises(ItemLost):
        job.check()
    assert not job.lost.is_set()


@pytest.mark.slow
def test_a_long_job_keeps_its_item_and_learns_of_its_loss(kv, cluster):
    queue = kv.queue("q", ttl=1)
    queue.put("1")
    job = queue.take()
    until(lambda: any("keepalive" in seen.target for seen in cluster.seen))
    assert queue.delete() == 1
    until(job.lost.is_set)
    with pytest.raises(ItemLost), job:
        pass


@pytest.mark.slow
def test_a_loop_outlasts_an_outage_insists_on_an_end_of_each_job_and_ends_at_close(kv, cluster):
    queue = kv.queue("q", retry_after=0)
    queue.put("1")
    jobs = loop_over(queue)
    next(jobs)
    with pytest.raises(RuntimeError, match="without ack"):
        next(jobs)
    unknown = [problem(504, "outcome-unknown", reason="session-unknown")] * 3
    cluster.before = lambda seen: unknown.pop() if unknown and "/take" in seen.target else None
    jobs = loop_over(queue)
    with next(jobs) as job:
        assert (job.deliveries, unknown) == (2, [])
    with ThreadPoolExecutor(2) as threads:
        cluster.seen.clear()
        rest, taken = threads.submit(list, jobs), threads.submit(queue.take)
        until(lambda: sum("&wait=" in seen.target for seen in cluster.seen) == 2)
        kv.close()
    assert (rest.result(), type(taken.exception())) == ([], Unavailable)


def test_closing_gives_back_what_is_held(kv, cluster):
    queue = kv.queue("q", ttl=600, retry_after=0)
    queue.put("1")
    job = queue.take()
    kv.close()
    with Client(*cluster.endpoints, timeout=60) as other, other.queue("q").take() as again:
        assert (again.id, job.is_held) == (job.id, False)


@pytest.mark.slow
@pytest.mark.parametrize("is_retried", [False, True])
async def test_a_take_that_is_cancelled_while_its_answer_travels_gives_the_item_back(cluster, is_retried):
    answered, ended, drops = threading.Event(), threading.Event(), [Drop] * is_retried

    def hold_back(seen):
        if "/take" in seen.target and not answered.is_set():
            if drops:
                raise drops.pop()
            answered.set()
            ended.wait(60)

    async with AsyncClient(*cluster.endpoints, timeout=60) as client:
        queue = client.queue("q", ttl=600)
        await queue.put("1")
        cluster.after = hold_back
        # Later writes of the session overtake the withdrawal, and must not acknowledge the take.
        cluster.before = lambda seen: (ended.wait(60) and None) if "withdraw" in seen.target else None
        taking = asyncio.create_task(queue.take())
        await asyncio.to_thread(answered.wait, 60)
        taking.cancel()
        await asyncio.wait([taking])
        await queue.put("2")
        ended.set()
    with Client(*cluster.endpoints, timeout=60) as other, other.queue("q").take(wait=0) as job:
        assert (job.text, job.deliveries) == ("1", 1)


@pytest.mark.slow
@pytest.mark.parametrize("has_arrived", [False, True])
def test_ctrl_c_during_a_take_or_an_acquire_leaves_nothing_held(cluster, monkeypatch, has_arrived):
    exchange, strikes = Pool.exchange, []

    def interrupted(pool, effect):
        if not strikes or strikes[0] not in effect.request.target:
            return exchange(pool, effect)
        strikes.clear()
        if has_arrived:
            exchange(pool, effect)
        raise KeyboardInterrupt

    monkeypatch.setattr(Pool, "exchange", interrupted)
    with Client(*cluster.endpoints, timeout=60) as client:
        queue = client.queue("q", ttl=600)
        queue.put("1")
        for target, call in (
            ("/take?ttl", queue.take),
            ("/locks/", client.lock("jobs", ttl=600, wait=300).acquire),
        ):
            strikes.append(target)
            with pytest.raises(KeyboardInterrupt):
                call()
    with Client(*cluster.endpoints, timeout=60) as other, other.queue("q").take(wait=0) as job:
        assert (job.deliveries, other.get("_locks/jobs")) == (1, None)
    assert cluster.exchange("n1", "POST", "/v1/queues/q/take?withdraw=1", {}, b"").status == 400


def test_a_dropped_job_goes_back(cluster, caplog):
    async def drop():
        async with AsyncClient(*cluster.endpoints, timeout=60) as client:
            queue = client.queue("q", ttl=600, retry_after=0)
            await queue.take()
            async with await queue.take() as job:
                return job.deliveries

    with Client(*cluster.endpoints, timeout=60) as client:
        queue = client.queue("q", ttl=600, retry_after=0)
        queue.put("1")
        queue.take()
        assert asyncio.run(drop()) == 3
    assert caplog.text.count("was dropped") == 2


@pytest.mark.slow
def test_queues_are_listed_in_pages_and_by_namespace(kv, monkeypatch):
    monkeypatch.setattr(queues, "LISTED_MAX", 2)
    shop = kv.namespace("{shop}/")
    for name in ("a", "a b", "ab", "b%", "é"):
        shop.queue(name).put("1")
    kv.queue("a").put("1")
    assert [each.name for each in shop.queues()] == ["a", "a b", "ab", "b%", "é"]
    assert [each.name for each in kv.queues("{shop}/a")] == ["{shop}/a", "{shop}/a b", "{shop}/ab"]
    assert (shop.queue("a").info(), shop.queue("a").delete()) == (QueueInfo("a", 1, 0), 1)
    assert kv.queue("a").length() == 1


def test_bad_arguments_are_refused_by_name(kv):
    with pytest.raises(InvalidArgument, match="at least one byte"):
        kv.namespace("shop/").queue("")
    with pytest.raises(InvalidArgument, match="printable"):
        kv.queue("a\nb").put("1")
    with pytest.raises(TooLarge, match="queue_name_bytes_max"):
        kv.queue("n" * 201).put("1")
    with pytest.raises(InvalidArgument, match="ttl"):
        kv.queue("q", ttl=0.1).take()
    with pytest.raises(InvalidArgument, match="retry_after"):
        kv.queue("q", retry_after="2d")
    with pytest.raises(InvalidArgument, match="/v1/queues"):
        kv.put("_kvstore/queues/q/{x}", "1")
