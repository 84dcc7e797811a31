from types import SimpleNamespace

import pytest

from kvstore.apps import AsyncSharedCache, SharedCache
from kvstore.apps.breaker import ASK_GAP_S, OUTAGE_FAILURES
from kvstore.apps.caches import outage as cache_outage
from kvstore.client import AsyncClient, Client
from kvstore.errors import InvalidArgument, KvError, NotFound, Unavailable
from tests.support.interception import problem
from tests.support.live_cluster import LiveCluster


@pytest.fixture
def cluster():
    with LiveCluster(1) as made:
        made.ask("PUT", "/v1/caches/pages", {"capacity": "1MiB"})
        yield made


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(cache_outage, "now_s", lambda: clock.now)
    return clock


def test_functions_run_in_an_outage_and_the_store_is_soon_left_alone(cluster, clock, caplog):
    with Client(*cluster.endpoints) as kv:
        pages, results = SharedCache(kv, "pages", on_outage="open"), iter(range(100))
        count = pages.cached(name="count")(lambda: next(results))
        assert [count(), count()] == [0, 0]
        cluster.before, kv._driver.timeout_s = lambda seen: problem(503, "unavailable"), 0.02
        assert [count() for _ in range(OUTAGE_FAILURES)] == [1, 2, 3, 4, 5]
        assert caplog.text.count("the cache pages is bypassed") == 1

        cluster.before, kv._driver.timeout_s = None, 5
        assert (count(), pages.get("count[[],{}]", 7), pages.get_many(["count[[],{}]"])) == (6, 7, {})
        clock.now += ASK_GAP_S
        assert [count(), count()] == [0, 0]


@pytest.mark.parametrize("replicated", [False, True])
def test_changes_and_closed_caches_raise_in_an_outage(cluster, replicated):
    cluster.stop()
    with Client(*cluster.endpoints, timeout=0.02) as kv:
        pages = SharedCache(kv, "pages", replicated=replicated, on_outage="open")
        size = pages.cached(len)
        assert [size("ab") for _ in range(OUTAGE_FAILURES + 1)] == [2] * 6
        closed = SharedCache(kv, "pages", replicated=replicated)
        for call in (
            lambda: pages.put("a", "1"),
            lambda: pages.delete("a"),
            lambda: pages.forget(size, "ab"),
            pages.clear,
            lambda: closed.cached(len)("ab"),
            lambda: closed.get_many(["a"]),
        ):
            with pytest.raises(KvError):
                call()


def test_mistakes_are_no_outage(cluster):
    def fail():
        raise Unavailable("the function's own")

    with Client(*cluster.endpoints) as kv:
        pages = SharedCache(kv, "pages", on_outage="open")
        with pytest.raises(NotFound, match="there is no cache"):
            SharedCache(kv, "typo", on_outage="open").cached(len)("ab")
        with pytest.raises(Unavailable, match="the function's own"):
            pages.cached(fail, name="fail")()
        with pytest.raises(InvalidArgument, match='on_outage must be "open" or "closed"'):
            SharedCache(kv, "pages", on_outage="local")
    with pytest.raises(Unavailable, match="closed"):
        pages.get("a")


async def test_the_same_for_asyncio(cluster):
    cluster.stop()
    async with AsyncClient(*cluster.endpoints, timeout=0.02) as kv:
        pages = AsyncSharedCache(kv, "pages", on_outage="open")

        @pages.cached(name="double")
        async def double(number):
            return 2 * number

        assert (await double(2), await pages.get("a"), await pages.get_many(["a"])) == (4, None, {})
        with pytest.raises(KvError):
            await pages.forget(double, 2)
