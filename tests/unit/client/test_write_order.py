"""A write stays behind the watches that its client has begun, and the writes that it has given up."""

# ruff: noqa: F811 - fixtures

import asyncio
import sys
import threading
from functools import partial

import pytest

from kvstore.client import AsyncClient, Client, Denied, Unavailable, api_calls, coordination, op
from kvstore.client.transport import order, session
from tests.support.client_script import Script, known_core
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import problem


class Delay:
    """Keeps requests from their node until `release` is set."""

    def __init__(self, cluster, is_meant):
        self.is_meant, self.release, self.held = is_meant, threading.Event(), []
        cluster.before = self

    def __call__(self, seen):
        if self.is_meant(seen):
            self.held.append(seen)
            self.release.wait()


async def until(condition):
    while not condition():
        await asyncio.sleep(0.001)


def delayed_watches(cluster):
    return Delay(cluster, lambda seen: seen.target.startswith("/v1/watch"))


@pytest.fixture
async def akv(cluster):
    async with AsyncClient(*cluster.endpoints, timeout=600) as client:
        await client.put("a", "1")
        yield client


def test_a_watch_has_the_changes_before_its_first_read(kv):
    changes = kv.namespace("shop/").watch(key="reply")
    kv.put("shop/reply", "done")
    assert next(changes).value == b"done"


def test_a_blocking_watch_has_begun_when_it_returns(cluster):
    with Client(*cluster.endpoints, timeout=600) as kv:
        changes = kv.watch(key="reply")
        cluster.ask("PUT", "/v1/kv/reply", 7)
        assert next(changes).value == b"7"


@pytest.mark.parametrize("is_read_first", [False, True])
def test_watches_made_outside_of_the_event_loop_begin_before_the_next_write(cluster, is_read_first):
    kv = AsyncClient(*cluster.endpoints, timeout=600)
    watches = kv.watch(key="a"), kv.watch(prefix="a")

    async def main():
        async with kv:
            if is_read_first:
                assert await watches[0].next(0.01) is None
            await kv.put("a", "1")
            for each in watches:
                await each.begin()
            await kv.put("a", "2")
            return [(await each.next()).value for each in watches]

    assert asyncio.run(main()) == [b"1", b"1"]


async def in_batch(kv):
    async with kv.batch(timeout=0.05) as batch:
        batch.put(b"{a}", ""), batch.put("a", "")


@pytest.mark.parametrize("what", [{"key": "a"}, {"keys": ["0", "a"]}, {"prefix": "a"}])
async def test_only_writes_of_watched_keys_wait_for_the_beginning(akv, cluster, what):
    delay = delayed_watches(cluster)
    changes = akv.watch(**what)
    await akv.put("other", ""), await akv.get("a"), await akv.delete_range("b")
    for write in (
        akv.incr("a", timeout=0.05),
        akv.touch("a", 60, timeout=0.05),
        akv.delete_all(timeout=0.05),
        akv.revoke("lease", timeout=0.05),
        akv.commit([], [op.put("0", ""), op.delete("a")], timeout=0.05),
        in_batch(akv),
        akv.fetch("PUT", "/v1/kv/a", "", timeout=0.05),
    ):
        with pytest.raises(Unavailable, match="has not begun"):
            await write
    put = asyncio.create_task(akv.put("a", "2"))
    delay.release.set()
    await put
    assert (await asyncio.create_task(changes.next())).value == b"2"


async def test_a_watch_that_is_closed_or_refused_holds_no_write_and_tells_its_reader(akv, cluster):
    delay = delayed_watches(cluster)
    akv.watch(key="a").close()
    await akv.put("a", "2")
    delay.release.set()
    cluster.before = lambda seen: problem(403, "denied") if seen.target.startswith("/v1/watch") else None
    changes = akv.watch(key="a")
    await akv.put("a", "3")
    with pytest.raises(Denied):
        await changes.next()


async def test_the_watch_of_a_live_value_holds_no_write(akv, cluster):
    delay = Delay(cluster, lambda seen: seen.target.startswith("/v1/kv?"))
    async with akv.typed(int).live("a"):
        await until(lambda: delay.held)
        await akv.put("a", "2")
        delay.release.set()


@pytest.mark.parametrize("beside", ["nothing", "a take", "a full window"])
async def test_a_cancelled_put_does_not_undo_the_next(akv, cluster, beside, monkeypatch):
    async with asyncio.TaskGroup() as tasks:
        if beside == "a take":
            tasks.create_task(akv.queue("jobs").take())
            await until(cluster.waiting_takes)
        delay = Delay(cluster, lambda seen: seen.body == b"running")
        put = tasks.create_task(akv.put("a", "running"))
        await until(lambda: delay.held)
        if beside == "a full window":
            monkeypatch.setattr(session, "WINDOW", 2)
            await akv.put("b", ""), await akv.put("b", "")
        put.cancel()
        await asyncio.wait([put])
        await akv.put("a", "done")
        delay.release.set()
        late = delay.held[0]
        assert cluster.exchange(late.node, late.method, late.target, late.headers, late.body).status >= 400
        await akv.queue("jobs").put("")
    assert (await akv.get("a")).text == "done"


async def test_the_next_put_waits_for_the_request_that_a_cancelled_one_shares(akv, cluster):
    delay = Delay(cluster, lambda seen: b"running" in seen.body)
    put, other = (asyncio.create_task(akv.put(key, "running")) for key in ("a", "{a}b"))
    await until(lambda: delay.held)
    put.cancel()
    await asyncio.wait([put])
    with pytest.raises(Unavailable, match="may still arrive"):
        await akv.put("a", "done", timeout=0.05)
    assert akv._driver.core.order.obstacle(op.put("a", "").written, asyncio.get_running_loop().time() + 500)
    delay.release.set()
    await akv.put("a", "done")
    await asyncio.gather(other, return_exceptions=True)
    assert (await akv.get("a")).text == "done"
    assert not akv._driver.core.order.holds


def test_after_a_given_up_write_only_its_key_waits_for_earlier_writes_and_not_for_ever():
    core = known_core()
    earlier = Script(core, op.put("other", "").as_call(), timeout_s=600)
    given_up = Script(core, op.put("key", "").as_call())
    given_up._plan.close()
    assert not Script(core, op.put("third", "").as_call()).is_sleeping
    assert Script(core, op.put("key", "").as_call()).is_sleeping
    written = op.put("key", "").written
    assert core.order.obstacle(written, 600) == order.GIVEN_UP
    assert core.order.obstacle(written, 600 + order.OVERDUE_S_MAX) is None
    earlier._plan.close()
    assert core.order.obstacle(written, given_up.now) is None


@pytest.mark.parametrize("is_range_first", [True, False])
async def test_a_cancelled_write_stays_in_order_with_a_range_delete(akv, cluster, is_range_first):
    writes = [partial(akv.put, "jobs/1", "v"), partial(akv.delete_range, "jobs/")]
    first, second = reversed(writes) if is_range_first else writes
    unfinished = Delay(cluster, lambda seen: seen.body == b"other")
    other = asyncio.create_task(akv.put("other", "other"))
    await until(lambda: unfinished.held)
    late = Delay(cluster, lambda seen: "jobs" in seen.target and not late.held)
    cancelled = asyncio.create_task(first())
    await until(lambda: late.held)
    cancelled.cancel()
    await asyncio.gather(cancelled, return_exceptions=True)
    order, now = akv._driver.core.order, akv._driver.event().now
    for call in (op.put("jobs", "").as_call(), api_calls.delete_range("mail/"), coordination.revoke("w7")):
        assert order.obstacle(call.written, now) is None
    with pytest.raises(Unavailable, match="may still arrive"):
        await second(timeout=0.05)
    unfinished.release.set()
    await asyncio.gather(other, second())
    late.release.set()
    sent = late.held[0]
    cluster.exchange(sent.node, sent.method, sent.target, sent.headers, sent.body)
    assert (await akv.get("jobs/1") is not None) == is_range_first


def test_many_watches_made_outside_of_the_event_loop_begin_without_recursion(cluster):
    kv = AsyncClient(*cluster.endpoints)
    watches = [kv.watch(key="a") for _ in range(sys.getrecursionlimit())]

    async def main():
        async with kv:
            kv._driver.check_loop()
            assert len(kv._driver.core.order.holds) == len(watches)
            for each in watches:
                each.close()

    asyncio.run(main())
