"""A client refuses its own calls inside a function that it may run again."""

# ruff: noqa: F811 - fixtures

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvstore.apps import AsyncNearCache, AsyncSharedCache, Cache, NearCache, SharedCache
from kvstore.client import AsyncClient, Client, Conflict, guard, op
from kvstore.client.base.client import Commands
from kvstore.client.base.queue import QueueCommands
from tests.support.either_client import cluster, kv  # noqa: F401


def in_batch(kv, operation):
    with kv.batch() as batch:
        batch.add(operation)


WRITES = [
    (lambda kv: kv.put("a", "2"), "t.put()"),
    (lambda kv: kv.delete("a"), "t.delete()"),
    (lambda kv: kv.incr("a"), "t.incr()"),
    (lambda kv: kv.touch("a", 60), "t.put()"),
    (lambda kv: kv.delete_range("a"), "t.delete()"),
    (lambda kv: kv.delete_all(), "t.delete()"),
    (lambda kv: kv.commit([], [op.put("a", "2")]), "t.put()"),
    (lambda kv: in_batch(kv, op.incr("a")), "t.incr()"),
    (lambda kv: kv.transact(lambda t: t.put("a", "2")), "outer transaction"),
    (lambda kv: kv.txn(), "outer transaction"),
    (lambda kv: kv.typed(int).put("a", 2), "t.put()"),
    (lambda kv: kv.typed(int).update("a", abs), "t.typed(…).update()"),
    (lambda kv: kv.queue("q").put(""), "t.enqueue("),
    (lambda kv: kv.queue("q").put_many([""]), "t.enqueue("),
    (lambda kv: kv.queue("q").take(wait=0), "t.ack("),
    (lambda kv: kv.queue("q").delete(), "after transact()"),
]
READS = [
    (lambda kv: kv.get("a"), "t.get()"),
    (lambda kv: kv.get("a", consistency="lease"), "t.get()"),
    (lambda kv: kv.get_all("a"), "t.get_all()"),
    (lambda kv: list(kv.scan()), "t.scan()"),
    (lambda kv: kv.count(), "t.count()"),
    (lambda kv: in_batch(kv, op.get("a")), "t.get_all()"),
    (lambda kv: kv.typed(int).get("a"), "t.get()"),
    (lambda kv: kv.queue("q").length(), "before transact()"),
]


def test_every_command_is_guarded_or_known_to_be_allowed():
    allowed = [
        "fetch",
        "explain",
        "lease_info",
        "leases",
        "keep_alive",
        "revoke",
        "queues",
        "schedules",
        "leader",
    ]
    found = {
        f"{owner}.{name}"
        for owner, kind in (("kv", Commands), ("queue", QueueCommands))
        for name in vars(kind)
        if not name.startswith("_")
    }
    assert found - {*guard.READS, *guard.WRITES} == {f"kv.{name}" for name in allowed}


def test_inside_transact_a_call_raises_names_its_twin_and_sends_nothing(kv, cluster):
    def body(t):
        for call, advice in WRITES + READS:
            for client in (kv, kv.namespace("shop/")):
                with pytest.raises(RuntimeError, match=re.escape(advice)):
                    call(client)

    kv.transact(body)
    kv.namespace("other/").transact(body)
    assert not [seen for seen in cluster.seen if seen.target.startswith(("/v1/k", "/v1/q", "/v1/t", "/v1/b"))]


def test_a_job_stays_held_if_its_own_ack_is_refused(kv):
    kv.queue("q").put("")
    job = kv.queue("q").take()
    with pytest.raises(RuntimeError, match="t.ack"):
        kv.transact(lambda t: job.ack())
    kv.transact(lambda t: t.ack(job))
    assert kv.queue("q").length() == 0


def test_stale_reads_revisions_locks_live_values_threads_and_other_clients_pass(kv, cluster):
    revision = kv.put("a", "1").revision

    def body(t):
        assert kv.get("a", revision=revision).text == kv.get("a", consistency="stale").text == "1"
        assert len(list(kv.scan(consistency="stale"))) == kv.count(consistency="stale") == 1
        in_batch(kv, op.get("a", revision=revision))
        with kv.lock("l"), kv.typed(int).live("a") as live, Client(*cluster.endpoints) as other:
            assert live.value == 1
            other.put("b", "")
        with ThreadPoolExecutor(1) as thread:
            thread.submit(kv.put, "c", "").result()

    kv.transact(body)
    with kv.txn():
        kv.put("d", "")


def test_the_guard_outlasts_a_caught_conflict_and_ends_with_the_first_commit(kv, cluster):
    runs = []

    def body(t):
        runs.append(t.get("a"))
        t.commit()  # It writes nothing, so the function may still run again.
        t.put("a", "own")
        if len(runs) == 1:
            cluster.ask("PUT", "/v1/kv/a")
            with suppress(Conflict):
                t.commit()
        with pytest.raises(RuntimeError):
            kv.incr("n")
        t.commit()
        kv.incr("n")

    kv.transact(body)
    assert (len(runs), kv.get("n").text) == (2, "1")


def test_the_function_of_update_may_read_but_not_write(cluster):
    def change(old):
        for call, _ in WRITES:
            with pytest.raises(RuntimeError, match="function of update"):
                call(kv)
        for call, _ in READS:
            call(kv)
        return old + 1

    with Client(*cluster.endpoints, timeout=600) as kv:
        assert kv.typed(int).update("a", change, default=1) == 2
        assert kv.incr("a").value == 3


async def test_a_task_is_guarded_until_the_function_ends(cluster):
    async def later():
        await has_ended.wait()
        await kv.incr("n")

    async def body(t):
        with pytest.raises(RuntimeError, match="t.incr"):
            await asyncio.create_task(kv.incr("n"))
        return asyncio.create_task(later())

    async with AsyncClient(*cluster.endpoints, timeout=600) as kv:
        has_ended = asyncio.Event()
        task = await kv.transact(body)
        has_ended.set()
        await task
        assert (await kv.get("n")).text == "1"


def test_caches_and_their_loaders_pass(cluster):
    def load(key):
        return kv.get("source").value

    def body(t):
        for cache in (near, shared):
            assert cache.get_or_load("c/a", load) == b"1"
            cache.put("c/b", "2")
            assert cache.get_many(["c/b"]) == {"c/b": b"2"}
            assert cache.delete("c/b")
            cache.clear()
        assert Cache(1).get_or_load("a", load) == b"1"
        with pytest.raises(RuntimeError):
            load("a")

    with Client(*cluster.endpoints, timeout=600) as kv:
        near, shared = NearCache(kv, prefix="c/"), SharedCache(kv, "s", replicated=True)
        kv.put("source", "1")
        kv.transact(body)


async def test_asyncio_caches_and_their_loaders_pass(cluster):
    async def load(key):
        return (await kv.get("source")).value

    async def body(t):
        for cache in (near, shared):
            assert await cache.get_or_load("c/a", load) == b"1"
            await cache.put("c/b", "2")
            assert await cache.get_many(["c/b"]) == {"c/b": b"2"}
            assert await cache.delete("c/b")
            await cache.clear()
        assert await Cache(1).get_or_await("a", load) == b"1"
        with pytest.raises(RuntimeError):
            await load("a")

    async with AsyncClient(*cluster.endpoints, timeout=600) as kv, AsyncNearCache(kv, prefix="c/") as near:
        shared = AsyncSharedCache(kv, "s", replicated=True)
        await kv.put("source", "1")
        await kv.transact(body)
