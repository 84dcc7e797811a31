"""A value that one program has loaded is not stored after another program has removed the entry."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from itertools import accumulate, count

import pytest

from kvstore.apps import AsyncNearCache, AsyncSharedCache, NearCache, SharedCache
from kvstore.apps.caches import markers
from kvstore.apps.caches.loads import _Load
from kvstore.base.config.settings import Limits
from kvstore.client import AsyncClient, Client
from kvstore.client.steps import ASYNC
from kvstore.client.transport.routes import Routes
from kvstore.errors import Conflict, ReadOnly, Unavailable
from tests.support.live_cluster import LiveCluster, problem
from tests.support.virtual_client import VirtualLoop

either_kind = pytest.mark.parametrize("replicated", [False, True], ids=["memory", "replicated"])


def role_of(user): ...


KEY = f'{__name__}.role_of[["ann"],{{}}]'
REMOVALS = {
    "delete": lambda cache: cache.delete(KEY),
    "forget": lambda cache: cache.forget(role_of, user="ann"),
    "clear": lambda cache: cache.clear(),
}


@pytest.fixture(scope="module")
def cluster():
    with LiveCluster(2) as made:
        made.ask("PUT", "/v1/caches/roles", {"capacity": "1MiB"})
        yield made


@pytest.fixture
def caches(cluster, replicated):
    """One empty cache, as two programs see it."""
    with Client(*cluster.endpoints, timeout=60) as one, Client(*cluster.endpoints, timeout=60) as other:
        made = [SharedCache(kv, "roles", replicated=replicated) for kv in (one, other)]
        made[0].clear()
        yield made
    cluster.before = None


@either_kind
@pytest.mark.parametrize("removal", REMOVALS)
def test_a_load_that_a_removal_overtakes_is_not_stored_and_the_next_is(caches, removal):
    mine, theirs = caches
    assert mine.get_or_load(KEY, lambda _: (REMOVALS[removal](theirs), "admin")[1]) == b"admin"
    assert theirs.get(KEY) is None
    mine.get_or_load(KEY, lambda _: "guest")
    assert theirs.get(KEY) == b"guest"


@either_kind
@pytest.mark.parametrize("removal", REMOVALS)
async def test_a_load_that_ends_between_two_requests_of_a_removal_leaves_nothing(
    cluster, caches, replicated, removal
):
    loop = asyncio.get_running_loop()

    async def is_reached(mine, position):
        has_begun, may_end, requests = asyncio.Event(), asyncio.Event(), count()

        async def load(_):
            has_begun.set()
            await may_end.wait()
            return "admin"

        async def finish():
            may_end.set()
            await loading

        def before(_):
            if next(requests) == position:
                asyncio.run_coroutine_threadsafe(finish(), loop).result()

        loading = asyncio.create_task(mine.get_or_load(KEY, load))
        await has_begun.wait()
        cluster.before = before
        await asyncio.to_thread(REMOVALS[removal], caches[1])
        cluster.before, was_reached = None, may_end.is_set()
        await finish()
        assert await mine.get(KEY) is None, position
        return was_reached

    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        position = 0
        while await is_reached(AsyncSharedCache(kv, "roles", replicated=replicated), position):
            position += 1
        assert position


@either_kind
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_later_load_neither_outdates_an_earlier_one_nor_makes_it_current(caches, is_deleted):
    mine, theirs = caches

    def load(key):
        theirs.delete(key if is_deleted else "another")
        with pytest.raises(ZeroDivisionError):
            theirs.get_or_load(key, lambda _: 1 / 0)
        return "admin"

    mine.get_or_load(KEY, load)
    assert theirs.get(KEY) == (None if is_deleted else b"admin")


@either_kind
async def test_loads_that_share_requests_are_judged_singly(cluster, caches, replicated):
    keys = [f"k{number}" for number in range(24)]

    async def load(key):
        if key in keys[::2]:
            caches[1].delete(key)
        return key

    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        mine = AsyncSharedCache(kv, "roles", replicated=replicated)
        await mine.get("routes")
        await asyncio.gather(*(mine.get_or_load(key, load) for key in keys))
        assert list(await mine.get_many(keys)) == keys[1::2]


@either_kind
@pytest.mark.parametrize("removal", REMOVALS)
def test_a_thread_that_comes_after_a_removal_gets_no_value_from_before_it(caches, removal, monkeypatch):
    mine, theirs = caches
    is_waiting, wait, late = threading.Event(), _Load.wait, []
    monkeypatch.setattr(_Load, "wait", lambda load: (is_waiting.set(), wait(load)))

    def load(key):
        REMOVALS[removal](theirs)
        late.append(pool.submit(mine.get_or_load, key, lambda _: "guest"))
        assert is_waiting.wait(60)
        return "admin"

    with ThreadPoolExecutor() as pool:
        assert (mine.get_or_load(KEY, load), late[0].result()) == (b"admin", b"guest")


@pytest.mark.parametrize("kind", ["memory", "replicated", "near"])
async def test_tasks_that_come_after_a_delete_share_one_more_load(cluster, kind, monkeypatch):
    waiting, wait, late, versions = asyncio.Semaphore(0), _Load.wait_async, [], count()
    monkeypatch.setattr(_Load, "wait_async", lambda load: (waiting.release(), wait(load))[1])

    def cache_on(kv):
        if kind == "near":
            return AsyncNearCache(kv, prefix="late", markers="loading/")
        return AsyncSharedCache(kv, "roles", replicated=kind == "replicated")

    async def load(key):
        await theirs.delete(key)
        while len(late) < 3:
            late.append(asyncio.create_task(mine.get_or_load(key, load)))
            await waiting.acquire()
        return str(next(versions))

    one, other = (AsyncClient(*cluster.endpoints, timeout=60) for _ in range(2))
    async with one, other:
        mine, theirs = cache_on(one), cache_on(other)
        assert await mine.get_or_load("late", load) == b"0"
        assert await asyncio.gather(*late) == [b"1"] * 3


@either_kind
@pytest.mark.parametrize("slow", ["GET", "PUT"], ids=["hit", "fill"])
def test_a_caller_after_a_delete_shares_no_answer_that_is_in_flight(cluster, caches, slow, monkeypatch):
    mine, theirs = caches
    is_waiting, wait, late = threading.Event(), _Load.wait, []
    monkeypatch.setattr(_Load, "wait", lambda load: (is_waiting.set(), wait(load)))
    monkeypatch.setattr("kvstore.client.transport.plan.ATTEMPT_S_MIN", 60)
    if slow == "GET":
        theirs.put("ann", "admin")

    def hold(seen):
        if seen.method == slow and "ann" in seen.target:
            cluster.after = None
            theirs.delete("ann")
            late.append(pool.submit(mine.get_or_load, "ann", lambda _: "guest"))
            assert is_waiting.wait(60)

    cluster.after = hold
    with ThreadPoolExecutor() as pool:
        assert (mine.get_or_load("ann", lambda _: "admin"), late[0].result()) == (b"admin", b"guest")


@either_kind
@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_value_that_is_too_large_is_shared_unless_it_was_deleted(caches, is_deleted, monkeypatch):
    mine, theirs = caches
    is_waiting, wait, late = threading.Event(), _Load.wait, []
    monkeypatch.setattr(_Load, "wait", lambda load: (is_waiting.set(), wait(load)))

    def load(key):
        if is_deleted:
            theirs.delete(key)
        late.append(pool.submit(mine.get_or_load, key, lambda _: "guest"))
        assert is_waiting.wait(60)
        return b"admin" + bytes(Limits().value_bytes_max)

    with ThreadPoolExecutor() as pool:
        mine.get_or_load(KEY, load)
        assert late[0].result()[:5] == (b"guest" if is_deleted else b"admin")


@pytest.mark.parametrize("replicated", [True])
@pytest.mark.parametrize("good", range(3))
@pytest.mark.parametrize("deleted_after", [None, 0, 1])
async def test_loads_that_fail_do_not_cancel_a_good_one(cluster, caches, good, deleted_after):
    begun, loads = asyncio.Queue(), []

    async def load(_):
        begun.put_nowait(outcome := asyncio.Future())
        return str(1 // await outcome)

    async with AsyncExitStack() as stack:
        for number in range(3):
            kv = await stack.enter_async_context(AsyncClient(*cluster.endpoints, timeout=60))
            task = asyncio.create_task(AsyncSharedCache(kv, "roles", replicated=True).get_or_load("k", load))
            loads.append((task, await begun.get()))
            if number == deleted_after:
                caches[0].delete("k")
        for number in sorted(range(3), key=good.__eq__):
            task, outcome = loads[number]
            outcome.set_result(number == good)
            with suppress(ZeroDivisionError):
                await task
        is_stored = deleted_after is None or good > deleted_after
        assert caches[0].get("k") == (b"1" if is_stored else None)
        assert not is_stored or await kv.count(prefix="_cached/~roles/") == 0


@pytest.mark.parametrize("replicated", [True])
@pytest.mark.parametrize("state", ["usual", "slow shards"])
async def test_concurrent_misses_share_requests(cluster, caches, state, monkeypatch):
    keys, database, alone = list(map(str, range(100))), asyncio.Barrier(100), []
    monkeypatch.setattr("kvstore.client.transport.plan.ATTEMPT_S_MIN", 60)

    async def load(key):
        await database.wait()
        kv._driver.core.slow.update(cluster.map.shards if state == "slow shards" else ())
        return key

    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        cache, call = AsyncSharedCache(kv, "roles", replicated=True), kv._driver.call_within
        await cache.get("routes")
        monkeypatch.setattr(kv._driver, "call_within", lambda *given: alone.append(1) or call(*given))
        await asyncio.gather(*(cache.get_or_load(key, load) for key in keys))
        assert len(alone) < 20
        assert list(await cache.get_many(keys)) == keys


@pytest.mark.parametrize("replicated", [True])
async def test_fills_beyond_the_bound_wait_for_their_turn(cluster, caches, monkeypatch):
    monkeypatch.setattr(markers, "TRANSACTIONS_MAX", bound := 3)
    monkeypatch.setattr("os.sysconf", lambda name: bound + 1)  # the limit on open files
    keys, steps = [f"{{ann}}{each}" for each in range(10 * bound)], []
    monkeypatch.setattr(cluster, "before", lambda seen: steps.append("marker=" in seen.target))
    monkeypatch.setattr(cluster, "after", lambda seen: steps.append(-("marker=" in seen.target)))
    monkeypatch.setattr("kvstore.client.transport.plan.ATTEMPT_S_MIN", 60)
    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        cache = AsyncSharedCache(kv, "roles", replicated=True)
        await asyncio.gather(*(cache.get_or_load(key, lambda key: asyncio.sleep(0, key)) for key in keys))
        assert max(accumulate(steps)) <= bound
        assert list(await cache.get_many(keys)) == keys


@pytest.mark.parametrize("shard_count", [1, 2])
async def test_only_shards_with_loads_divide_the_turns(cluster, shard_count, monkeypatch):
    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        await kv.get("routes")
        shard_of, sent = kv._driver.core.routes.shard_of, []
        keys = list({shard_of(b"%d" % each): b"%d" % each for each in range(100)}.values())
        monkeypatch.setattr(kv, "_call", lambda call, limit: sent.append(call) or asyncio.Future())
        mark = markers.Markers(kv, b"turns/", ASYNC).mark
        for used in (keys[:shard_count], keys[-shard_count:]):
            tasks = [asyncio.create_task(ASYNC.run(mark(key))) for key in used * 200]
            await asyncio.sleep(0)
            assert len(sent) == markers.TRANSACTIONS_MAX
            assert all(task.cancel() for task in tasks)
            await asyncio.wait(tasks)
            sent.clear()


async def test_loads_at_a_hung_shard_leave_turns_for_the_others(cluster, monkeypatch):
    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        await kv.get("routes")
        shard_of, call = kv._driver.core.routes.shard_of, kv._call
        hung, keys = shard_of(b"{hung}"), (b"%d" % each for each in count())
        monkeypatch.setattr(
            kv,
            "_call",
            lambda sent, limit: asyncio.Future() if shard_of(sent.key) == hung else call(sent, limit),
        )
        mark = markers.Markers(kv, b"turns/", ASYNC).mark
        stuck = [asyncio.create_task(ASYNC.run(mark(b"{hung}"))) for _ in range(markers.TRANSACTIONS_MAX)]
        await asyncio.sleep(0)
        assert await ASYNC.run(mark(next(key for key in keys if shard_of(key) != hung), 10))
        assert all(task.cancel() for task in stuck)


@pytest.mark.parametrize("kind", ["replicated", "near", "marked"])
def test_loads_write_to_a_standby_once_and_again_after_its_promotion(cluster, kind, monkeypatch):
    with Client(*cluster.endpoints, timeout=60) as kv:
        cache = SharedCache(kv, "standby", replicated=True)
        if kind != "replicated":
            cache = NearCache(kv, prefix=kind, markers="loading/" if kind == "marked" else None)
        cache.get(kind)
        cluster.seen.clear()
        with monkeypatch.context() as patch:
            patch.setattr(Routes, "is_standby", property(lambda _: True, lambda *_: None), raising=False)
            patch.setattr(
                cluster, "before", lambda seen: problem(409, "read-only") if seen.method != "GET" else None
            )
            assert [cache.get_or_load(kind, lambda _: "v") for _ in range(3)] == [b"v"] * 3
        assert len(cluster.requests("PUT") + cluster.requests("POST", "/v1/txn")) == 1
        cache.get_or_load(kind, lambda _: "v")
        assert cache.delete(kind)


@either_kind
def test_a_hit_is_one_read(cluster, caches):
    caches[0].get_or_load("k", str)
    cluster.seen.clear()
    assert caches[0].get_or_load("k", pytest.fail) == b"k"
    assert [each.method for each in cluster.seen if "roles" in each.target] == ["GET"]


@pytest.mark.parametrize("replicated", [False])
def test_a_miss_without_a_token_is_not_filled(cluster, caches):
    cluster.before = lambda seen: (
        problem(404, "key-not-found") if (seen.method, seen.target) == ("GET", "/v1/caches/roles/k") else None
    )
    assert caches[0].get_or_load("k", str) == b"k"
    cluster.before = None
    assert caches[1].get("k") is None


@pytest.mark.parametrize("replicated", [True])
def test_a_marker_has_a_fixed_key_in_its_entrys_shard_and_ends_with_the_load(cluster, caches):
    def stored():
        return [key for key in cluster.keys if key.startswith(b"_cached/")]

    for key in (KEY, "{tag}k", "}{", "k"):
        marker = caches[0].get_or_load(key, lambda _: stored()[-1])
        assert cluster.map.shard_of(marker) == cluster.map.shard_of(b"_cached/roles/" + key.encode())
        assert marker not in stored()
    assert marker == b"_cached/~roles/{85}f3620042dbbb"


@pytest.mark.parametrize("replicated", [True])
def test_a_load_that_stores_nothing_leaves_no_marker(cluster, caches):
    with pytest.raises(ZeroDivisionError):
        caches[0].get_or_load("fails", lambda _: 1 / 0)
    caches[0].get_or_load("mine", lambda key: caches[0].put(key, "new") or "old")
    caches[0].get_or_load("theirs", lambda key: caches[1].put(key, "new") or "old")
    left = {key: item.text for key, item in cluster.keys.items() if key.startswith(b"_cached/")}
    assert left == {b"_cached/roles/mine": "new", b"_cached/roles/theirs": "new"}


def test_a_load_stores_whatever_a_put_can():
    limits = Limits(txn_bytes_max=1024, ttl_ms_max=600_000)
    key, value = b"\xff" * (limits.key_bytes_max - len("_cached/c/")), bytes(limits.value_bytes_max)
    with LiveCluster(limits=limits) as cluster, Client(*cluster.endpoints, timeout=60) as kv:
        cache = SharedCache(kv, "c", replicated=True)
        cache.get_or_load(key, lambda _: value)
        assert cache.get(key) == value


@pytest.mark.parametrize(("options", "below"), [({}, "_loading/"), ({"markers": "loading/"}, "loading/")])
async def test_a_near_caches_load_undoes_no_delete(cluster, options, below):
    options = {"prefix": "role/"} | options
    with Client(*cluster.endpoints, timeout=60) as one:
        async with AsyncClient(*cluster.endpoints, timeout=60) as other:
            theirs = NearCache(one.namespace("shop/"), **options)
            mine = AsyncNearCache(other.namespace("shop/"), **options)
            await mine.get_or_load("role/ann", lambda key: asyncio.sleep(theirs.delete(key), "admin"))
            assert one.count(prefix="shop/") == 0
            theirs.get_or_load("role/ann", lambda _: "guest")
            assert [(each.key, each.text) for each in one.scan(prefix="shop/")] == [
                (b"shop/role/ann", "guest")
            ]
            assert await mine.delete("role/ann")
            marker = theirs.get_or_load("role/bob", lambda _: next(one.scan(prefix="shop/")).key)
            assert marker.startswith(f"shop/{below}".encode())
            theirs.delete("role/bob")


@either_kind
@pytest.mark.slow
async def test_each_request_is_in_a_span(cluster, caches, replicated, monkeypatch):
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    calls = [("put", "k", "v"), ("get", "k"), ("get_many", ["k"]), ("delete", "k"), ("clear",)]
    caches[0].get_or_load("k", str)
    for name, *given in calls:
        getattr(caches[0], name)(*given)
    async with AsyncClient(*cluster.endpoints, timeout=60) as kv:
        cache = AsyncSharedCache(kv, "roles", replicated=replicated)
        await cache.get_or_load("k", lambda key: asyncio.sleep(0, key))
        for name, *given in calls:
            await getattr(cache, name)(*given)
    expected = ["get", *["mark"] * replicated, "fill", *(name for name, *_ in calls)] * 2
    names = [each.name for each in exporter.get_finished_spans() if each.parent is None]
    assert names == [f"kvstore cache.{name}" for name in expected]


@pytest.mark.parametrize("error", [None, Conflict, ReadOnly, Unavailable])
def test_loads_wait_for_their_turn_as_long_as_the_shard_answers(monkeypatch, error):
    sent = []

    async def answer(call, limit):
        sent.append(call)
        await asyncio.sleep(0.75)
        if error:
            raise error("no")

    async def burst():
        async with AsyncClient("127.0.0.1:1", timeout=1) as kv:
            monkeypatch.setattr(kv, "_call", answer)
            mark = markers.Mark(markers.Markers(kv, b"turns/", ASYNC), b"key", b"marker", 1, False)
            await asyncio.gather(*(ASYNC.run(mark.fill(b"v")) for _ in range(1000)), return_exceptions=True)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(burst())
    assert len(sent) == (2 * markers.TRANSACTIONS_MAX if error is Unavailable else 1000)


@pytest.mark.parametrize("round_trip_s", [0, 0.3])
def test_fills_keep_a_node_busy_and_its_queue_short_at_any_distance(monkeypatch, round_trip_s):
    fill_count, service_s, node, steps = 1500, 0.001, asyncio.Lock(), []
    monkeypatch.setattr("os.sysconf", lambda name: 1024)

    async def answer(call, limit):
        steps.append(1)
        async with node:
            await asyncio.sleep(service_s)
        steps.append(-1)
        await asyncio.sleep(round_trip_s)

    async def burst():
        async with AsyncClient("127.0.0.1:1") as kv:
            monkeypatch.setattr(kv, "_call", answer)
            mark = markers.Mark(markers.Markers(kv, b"turns/", ASYNC), b"key", b"marker", 1, False)
            began_at = (now := asyncio.get_running_loop().time)()
            await asyncio.gather(*(ASYNC.run(mark.fill(b"v")) for _ in range(fill_count)))
            return now() - began_at

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(burst()) < 1.1 * fill_count * service_s + 2 * round_trip_s
    assert max(accumulate(steps)) <= markers.TRANSACTIONS_MAX + 3
