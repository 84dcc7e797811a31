"""A cache that programs share."""

import asyncio
import functools
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.apps import AsyncSharedCache, SharedCache
from kvstore.base.config.settings import PlacementSettings
from kvstore.client import AsyncClient, Client, InvalidArgument
from kvstore.errors import NotFound
from tests.support.live_cluster import Drop, LiveCluster
from tests.support.processes import until


@pytest.fixture
def cluster():
    with LiveCluster(2) as made:
        yield made


@pytest.fixture
def kv(cluster):
    with Client(*cluster.endpoints) as client:
        yield client


def ttls(cluster):
    return [seen.target.partition("ttl=")[2] for seen in cluster.requests("PUT")]


def test_entries_are_keys_with_a_time_to_live(cluster, kv):
    pages = SharedCache(kv, "pages", replicated=True, ttl="10m")
    pages.put("/home", "html")
    pages.put(b"\xff", b"\x00", ttl=1.5)
    assert kv.get("_cached/pages//home").text == "html"
    assert [pages.get(key) for key in ("/home", b"\xff", "none")] == [b"html", b"\x00", None]
    assert pages.get("none", 7) == 7
    assert ttls(cluster) == ["600000ms", "1500ms"]
    assert SharedCache(kv, "others", replicated=True).get("/home") is None
    assert [pages.delete("/home"), pages.delete("/home")] == [True, False]


def test_one_load_in_a_process(cluster, kv):
    pages, calls = SharedCache(kv, "pages", replicated=True), []

    def load(key):
        calls.append(key)
        return f"html of {key}"

    with ThreadPoolExecutor(8) as threads:
        found = list(threads.map(lambda _: pages.get_or_load("/home", load), range(30)))
    assert found == [b"html of /home"] * 30
    assert calls == ["/home"]
    assert ttls(cluster) == ["600000ms"]


def test_a_load_does_not_replace_what_was_put_meanwhile(kv):
    pages = SharedCache(kv, "pages", replicated=True)

    def load(key):
        pages.put(key, "newer")
        return "older"

    assert pages.get_or_load("/home", load) == b"older"
    assert pages.get("/home") == b"newer"


async def test_the_same_for_asyncio(cluster):
    calls = []

    async def load(key):
        calls.append(key)
        await asyncio.sleep(0)
        return key

    async with AsyncClient(*cluster.endpoints) as kv:
        pages = AsyncSharedCache(kv, "pages", replicated=True)
        assert await asyncio.gather(*(pages.get_or_load("a", load) for _ in range(9))) == [b"a"] * 9
        assert calls == ["a"]
        await pages.put("b", "1", ttl=5)
        assert (await pages.get("b"), await pages.get("c"), await pages.get("c", 7)) == (b"1", None, 7)
        assert [await pages.delete("b"), await pages.delete("b")] == [True, False]


class TestInMemory:
    @pytest.fixture(autouse=True)
    def _pages(self, cluster):
        cluster.ask("PUT", "/v1/caches/pages", {"capacity": "64KiB", "ttl": "10m"})

    @pytest.mark.slow
    def test_entries_are_in_the_nodes(self, cluster, kv):
        pages = SharedCache(kv, "pages")
        pages.put("/home", "html")
        pages.put(b"\xff", b"\x00", ttl=1.5)
        assert [pages.get(key) for key in ("/home", b"\xff", "none")] == [b"html", b"\x00", None]
        assert pages.get("none", 7) == 7
        assert [pages.delete("/home"), pages.delete("/home")] == [True, False]
        cluster.advance(2)
        assert pages.get(b"\xff") is None
        with pytest.raises(NotFound, match="there is no cache 'others'"):
            SharedCache(kv, "others").get("k")

    @pytest.mark.slow
    def test_many_at_a_time_share_requests(self, cluster):
        async def all_at_once():
            async with AsyncClient(*cluster.endpoints) as kv:
                pages = AsyncSharedCache(kv, "pages")
                await pages.get("none")
                await asyncio.gather(*(pages.put(f"k{number}", str(number)) for number in range(64)))
                cluster.seen.clear()
                return await asyncio.gather(*(pages.get(f"k{number}") for number in range(64)))

        assert asyncio.run(all_at_once()) == [b"%d" % number for number in range(64)]
        assert len(cluster.requests("POST", "/v1/requests")) <= 4
        assert len(cluster.requests("POST", "/v1/caches/pages")) <= 8

    @pytest.mark.slow
    @pytest.mark.parametrize("is_lost", [False, True])
    def test_a_put_goes_on_when_the_leader_changes(self, cluster, kv, is_lost):
        """The put is stored unless a copy of it arrived before; then the possibly stale entry is removed."""
        pages, expected = SharedCache(kv, "pages"), None if is_lost else b"3"
        pages.put("k", "1")
        # Back at the same node, the put reaches a leader of a later term without a wrong route.
        for shard, leader in enumerate(cluster.leaders):
            cluster.transfer(shard, "n2" if leader == "n1" else "n1")
            cluster.transfer(shard, leader)
        assert cluster.exchange("n1", "PUT", "/v1/caches/pages/k", {}, b"2").status < 300

        def lose_first(seen):
            nonlocal is_lost
            if seen.method == "PUT" and is_lost:
                is_lost = False
                raise Drop

        cluster.after = lose_first
        pages.put("k", "3")
        assert pages.get("k") == expected

    @pytest.mark.slow
    def test_get_or_load_loads_what_is_missing_and_keeps_it_for_all(self, kv):
        pages, calls = SharedCache(kv, "pages"), []

        def load(key):
            calls.append(key)
            return f"html of {key}"

        assert [pages.get_or_load("/a", load) for _ in range(3)] == [b"html of /a"] * 3
        assert SharedCache(kv, "pages").get_or_load("/a", load) == b"html of /a"
        assert calls == ["/a"]

        def overtaken(key):
            pages.put(key, "newer")
            return "older"

        assert pages.get_or_load("/b", overtaken) == b"older"
        assert pages.get("/b") == b"newer"
        assert pages.get_or_load("/large", lambda _: "x" * 100_000) == b"x" * 100_000

    @pytest.mark.slow
    def test_decorated_functions(self, kv):
        pages, calls = SharedCache(kv, "pages"), []

        @pages.cached(name="load_user")
        def load_user(name, *, tier="free"):
            calls.append(name)
            return {"name": name, "tier": tier, "tags": ("a", "b")}

        expected = {"name": "ann", "tier": "free", "tags": ("a", "b")}
        assert [load_user("ann"), load_user("ann")] == [expected, expected]
        assert load_user("ann", tier="paid")["tier"] == "paid"
        assert pages.forget(load_user, "ann")
        load_user("ann")
        load_user("x" * 2000)
        assert calls == ["ann", "ann", "ann", "x" * 2000]
        with pytest.raises(TypeError, match="load_user must be what JSON knows"):
            load_user(object())

    @pytest.mark.slow
    async def test_decorated_coroutines(self, cluster):
        async with AsyncClient(*cluster.endpoints) as kv:
            pages, calls = AsyncSharedCache(kv, "pages"), []

            @pages.cached(name="double")
            async def double(number):
                calls.append(number)
                return 2 * number

            assert await asyncio.gather(*(double(4) for _ in range(5))) == [8] * 5
            assert (calls, await pages.forget(double, 4)) == ([4], True)


@pytest.mark.slow
def test_what_it_refuses(kv):
    with pytest.raises(InvalidArgument, match="a name must have 1 to 64 letters"):
        SharedCache(kv, "a/b", replicated=True)
    with pytest.raises(InvalidArgument, match="ttl must be a duration above 0"):
        SharedCache(kv, "pages", replicated=True, ttl=0)


# Functions that have the same name.


def closure(tenant):
    def price(article):
        return f"{article} at {tenant}"

    return price


def price_at(tenant, article):
    return f"{article} at {tenant}"


class Shop:
    def __init__(self, tenant):
        self.tenant = tenant

    def price(self, article):
        return price_at(self.tenant, article)


def at(tenant, function):
    return functools.wraps(function)(lambda article: function(tenant, article))


@pytest.mark.parametrize(
    "make",
    [
        closure,
        lambda tenant: lambda article: price_at(tenant, article),
        lambda tenant: functools.partial(price_at, tenant),
        lambda tenant: functools.update_wrapper(functools.partial(price_at, tenant), price_at),
        lambda tenant: Shop(tenant).price,
        lambda tenant: functools.lru_cache(Shop(tenant).price),
        lambda tenant: at(tenant, price_at),
        lambda tenant: {"tea": f"tea at {tenant}"}.get,
    ],
)
def test_a_function_that_carries_values_needs_a_name(kv, make):
    shop = SharedCache(kv, "shop", replicated=True)
    for tenant in ("north", "south"):
        with pytest.raises(TypeError, match="give it a name"):
            shop.cached(make(tenant))
        named = shop.cached(make(tenant), name=tenant)
        assert (named("tea"), shop.forget(named, "tea")) == (f"tea at {tenant}", True)


@pytest.mark.parametrize(
    "source",
    [
        "def price(article, shop=Shop(tenant)): ...",
        "@functools.partial(at, tenant)\ndef price(shop, article): ...",
    ],
)
def test_a_second_definition_with_other_values_needs_a_name(kv, source):
    def defined(source, tenant):
        exec(source, names := globals() | {"tenant": tenant})
        return names["price"]

    SharedCache(kv, "shop", replicated=True).cached(defined(source, "north"))
    with pytest.raises(TypeError, match="give it a name"):
        SharedCache(kv, "shop", replicated=True).cached(defined(source, "south"))
    for _ in range(2):
        SharedCache(kv, "other", replicated=True).cached(defined("def price(article, size=1): ...", "north"))


def test_a_function_at_the_top_of_a_module_has_its_name_as_the_key(kv):
    shop = SharedCache(kv, "shop", replicated=True)
    shop.cached(price_at)("north", "tea")
    assert shop.get(f'{__name__}.price_at[["north","tea"],{{}}]') == b'"tea at north"'
    assert shop.forget(price_at, "north", "tea")
    for function in (shop.cached(price_at, name="other").__wrapped__, SharedCache(kv, "b").cached(closure)):
        with pytest.raises(TypeError, match="is not decorated by this cache"):
            shop.forget(function, "north")


def test_a_function_is_forgotten_behind_its_wrappers(kv):
    shop = SharedCache(kv, "shop", replicated=True)
    cached = shop.cached(price_at)
    north = functools.partial(cached, "north")
    north("tea")
    assert shop.forget(north, "tea")
    with pytest.raises(TypeError, match="is not decorated by this cache"):
        shop.forget(lambda article: north(article), "tea")


# Loads that a concurrent change overtakes.


def test_a_call_after_a_put_does_not_get_what_an_earlier_load_brings(cluster, kv):
    pages, begun, may_end = SharedCache(kv, "pages", replicated=True), threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as threads, Client(*cluster.endpoints) as other:
        threads.submit(pages.get_or_load, "k", lambda key: (begun.set(), may_end.wait(5), "old")[2])
        begun.wait()
        SharedCache(other, "pages", replicated=True).put("k", "new")
        found = pages.get_or_load("k", lambda key: "loaded")
        may_end.set()
    assert found == b"new"


def test_a_load_does_not_undo_a_delete_of_its_own_process(kv):
    pages = SharedCache(kv, "pages", replicated=True)
    pages.get_or_load("k", lambda key: (SharedCache(kv, "pages", replicated=True).delete(b"k"), "old")[1])
    assert pages.get("k") is None


@pytest.mark.slow
async def test_a_load_does_not_undo_a_forget_on_asyncio(cluster):
    async with AsyncClient(*cluster.endpoints) as kv:
        pages, prices = AsyncSharedCache(kv, "pages", replicated=True), ["old", "new"]

        @pages.cached(name="price")
        async def price(article):
            found = prices.pop(0)
            if found == "old":
                await pages.forget(price, article)
            return found

        assert [await price("tea") for _ in range(3)] == ["old", "new", "new"]


@pytest.mark.slow
def test_a_delete_waits_for_the_put_of_a_load_that_is_on_its_way(cluster, kv):
    pages, is_sent, may_arrive = (
        SharedCache(kv, "pages", replicated=True),
        threading.Event(),
        threading.Event(),
    )
    cluster.before = lambda seen: (
        (is_sent.set(), may_arrive.wait(10), None)[2] if seen.target == "/v1/txn" else None
    )
    with ThreadPoolExecutor(2) as threads:
        threads.submit(pages.get_or_load, "k", lambda key: "old")
        is_sent.wait()
        deleting = threads.submit(pages.delete, "k")
        until(lambda: deleting.done() or not pages._loads._loads)
        may_arrive.set()
    assert pages.get("k") is None


async def test_what_would_never_be_awaited_is_refused(cluster, kv):
    async def load(key): ...

    async with AsyncClient(*cluster.endpoints) as client:
        with pytest.raises(TypeError, match="expected a Client, got AsyncClient"):
            SharedCache(client, "pages")
    with pytest.raises(TypeError, match="expected an AsyncClient, got Client"):
        AsyncSharedCache(kv, "pages")
    with pytest.raises(TypeError, match="decorate it with an AsyncSharedCache"):
        SharedCache(kv, "pages").cached(load)
    with pytest.raises(TypeError, match="body returned a coroutine"):
        kv.transact(load)


@pytest.mark.slow
@pytest.mark.parametrize("knows_epochs", [False, True])
def test_concurrent_puts_are_kept_if_a_split_has_parted_their_batch(knows_epochs):
    """A batch names one leader's epoch, which does not suit both halves of a shard."""
    keys = [f"p{number}" for number in range(40)]

    async def put_across_a_split(cluster):
        async with AsyncClient(*cluster.endpoints, timeout=3) as kv:
            pages = AsyncSharedCache(kv, "pages")
            await pages.put("first", "v")
            cluster.ask("PATCH", "/v1/cluster", {"shards": 8})
            while cluster.ask("GET", "/v1/cluster")["resizing"]:
                cluster.advance(1)
            for node in ("n1", "n2", "n1", "n2"):
                cluster.transfer(4, node)  # to a later term than its sibling's
            for key in keys if knows_epochs else ():
                head = cluster.exchange("n1", "GET", f"/v1/caches/pages/{key}", {}, b"").head
                shard, epoch = (
                    int(re.search(rb"KV-%b: (\d+)" % name, head)[1]) for name in (b"Shard", b"Clock")
                )
                kv._driver.core.routes.learn_leader_epoch(shard, epoch)
            await asyncio.gather(*(pages.put(key, "v") for key in keys))
            return await pages.get_many(keys)

    # The balancer must not spread the leaders meanwhile, because a new leader has no entries.
    with LiveCluster(3, replication=3, placement=PlacementSettings(moves_max=0)) as cluster:
        cluster.ask("PUT", "/v1/caches/pages", {"capacity": "1MiB"})
        assert asyncio.run(put_across_a_split(cluster)) == dict.fromkeys(keys, b"v")
