"""The options of `cached`, `get_many` and `clear`, in all caches that have them."""

import gc
import weakref
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache, wraps

import msgpack
import pytest

from kvstore.apps import AsyncSharedCache, Cache, SharedCache
from kvstore.apps.caches import local as caches
from kvstore.client import AsyncClient, Client, InvalidArgument
from kvstore.service.documents.copy import DocumentCopy
from tests.support.live_cluster import LiveCluster, change_before_put


@pytest.fixture(scope="module")
def cluster():
    with LiveCluster(3) as made:
        yield made


@pytest.fixture
def kv(cluster):
    cluster.ask("PUT", "/v1/caches/pages", {"capacity": "1MiB", "policy": "sieve", "ttl": "10m"})
    cluster.ask("GET", "/v1/caches/pages")  # returns when all leaders have the new settings
    with Client(*cluster.endpoints) as client:
        client.delete_range("_cached/pages/")
        yield client


@pytest.fixture(params=["local", "shared", "replicated"])
def cache(request, kv):
    if request.param == "local":
        return Cache(100)
    return SharedCache(kv, "pages", replicated=request.param == "replicated")


@pytest.mark.slow
def test_a_key_chooses_the_arguments_that_count(cache):
    class Shop:
        @cache.cached(key=lambda self, item, db: item, name="price")
        def price(self, item, db):
            return len(db)

        @cache.cached(key=lambda self, item, db: item, name="stock")
        def stock(self, item, db):
            return -len(db)

    assert [Shop().price("tea", [0]), Shop().price("tea", []), Shop().price("jam", [])] == [1, 1, 0]
    assert Shop().stock("tea", [0]) == -1
    assert cache.forget(Shop().price, "tea", db=None)
    assert Shop().price("tea", []) == 0
    with pytest.raises(TypeError, match="is not decorated by this cache"):
        cache.forget(Shop.price.__wrapped__, None, "tea", None)


def test_arguments_that_the_function_does_not_take_are_refused(cache):
    def price(item, currency="eur"):
        return 1

    @wraps(price)
    def of_tea():
        return price("tea")

    cached, wrapped = cache.cached(price, name="price"), cache.cached(of_tea, name="tea")
    assert [cached("tea"), cache.forget(cached, "tea"), wrapped(), cache.forget(wrapped)] == [1, True] * 2
    with pytest.raises(TypeError, match=r"price\(\) missing 1 required positional argument: 'item'"):
        cache.forget(cached)


def passing(function, *first, **fallbacks):
    return wraps(function)(lambda *args, **keywords: function(*first, *args, **fallbacks | keywords))


def test_a_wrapper_that_adds_arguments_mixes_no_results(cache):
    def page(db, user, limit=10, offset=0, *, language="en"):
        return [user, limit, offset, language]

    plain = passing(page, "db", language="de")
    cached = cache.cached(plain, name="page")
    for args, keywords in [
        ((), {}),
        ((5,), {}),
        ((5, 10), {}),
        ((), {"limit": 5}),
        ((5,), {"language": "en"}),
    ]:
        assert cached("ann", *args, **keywords) == plain("ann", *args, **keywords)
    assert (cached("bob"), cache.forget(cached, "bob")) == (plain("bob"), True)


def test_forget_refuses_more_unfilled_defaults_than_it_can_try(cache):
    def search(a=1, b=1, c=1, d=1, e=1, f=1, g=1, h=1, i=1): ...

    assert not cache.forget(cache.cached(search, name="plain"))
    with pytest.raises(TypeError, match="give `cached` a key="):
        cache.forget(cache.cached(passing(search), name="wrapped"))


def test_every_kind_of_parameter_counts(cache):
    def echo(a, /, b=2, *rest, c=3, **more):
        return [a, b, rest, c, more]

    cached = cache.cached(echo, name="echo")
    for args, keywords in [
        ((), {}),
        ((3,), {}),
        ((2, 3), {}),
        ((), {"c": 4}),
        ((), {"a": 4}),
        ((), {"d": 4}),
    ]:
        assert cached(1, *args, **keywords) == echo(1, *args, **keywords)


def test_functions_of_one_name_share_results(cache):
    first, second = cache.cached(name="n")(lambda: 1), cache.cached(name="n", ttl=60)(lambda: 2)
    assert [first(), second(), cache.forget(second), second(), first()] == [1, 1, True, 2, 2]


def test_bad_options_are_refused_when_decorating(cache):
    with pytest.raises(TypeError, match="key must be a function"):
        cache.cached(key="user")(len)
    with pytest.raises(InvalidArgument, match="ttl"):
        cache.cached(ttl="soon")(len)
    with pytest.raises(TypeError, match="expected a list of keys"):
        cache.get_many("ann")


def test_a_local_result_expires_after_the_ttl_of_its_function(monkeypatch):
    now = [0]
    monkeypatch.setattr(caches, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    cache = Cache(10, ttl=100)
    short, long = cache.cached(ttl=5)(lambda: now[0]), cache.cached(lambda: now[0])
    assert (short(), long()) == (0, 0)
    now[0] = 6
    assert (short(), long(), cache.forget(short)) == (6, 0, True)


def test_a_shared_result_has_the_ttl_and_the_serializer_of_its_function(cluster, kv):
    pages = SharedCache(kv, "pages", replicated=True, serializer=msgpack)
    assert pages.cached(ttl="30s", name="f")(lambda: b"\xff")() == b"\xff"
    stored = cluster.keys[b"_cached/pages/f[[],{}]"]
    assert (stored.value, stored.ttl_s <= 30) == (msgpack.dumps(b"\xff"), True)
    with pytest.raises(TypeError, match="must have the functions dumps and loads"):
        pages.cached(len, serializer=str)


def test_a_result_of_a_class_that_has_changed_is_loaded_again(kv):
    pages, old, new = SharedCache(kv, "pages"), make_dataclass("User", "a"), make_dataclass("User", "ab")
    assert pages.cached(name="user")(lambda: old(1))() == old(1)
    assert pages.cached(name="other")(lambda: new(0, 0))() == new(0, 0)
    assert pages.cached(name="user")(lambda: new(1, 2))() == new(1, 2)
    assert pages.get("user[[],{}]") is None


@pytest.mark.slow
def test_get_many_returns_what_is_there_until_a_clear(cache, kv):
    values = {f"k{number}": b"%d" % number for number in range(20)} | {"empty": b""}
    other = SharedCache(kv, "pages2", replicated=True)
    other.put("k1", "other")
    settings = kv.get("_caches/pages").value
    for key, value in values.items():
        cache.put(key, value)
    assert cache.get_many([*values, "none"]) == values
    cache.clear()
    assert (cache.get_many(values), cache.get_many([])) == ({}, {})
    assert (other.get("k1"), kv.get("_caches/pages").value) == (b"other", settings)


@pytest.mark.slow
def test_a_load_does_not_undo_a_clear(cache):
    assert cache.get_or_load("a", lambda _: cache.clear() or b"old") == b"old"
    assert cache.get("a") is None


@pytest.mark.slow
@pytest.mark.parametrize("replicated", [False, True])
async def test_the_same_for_asyncio(cluster, kv, replicated):
    async with AsyncClient(*cluster.endpoints) as client:
        pages = AsyncSharedCache(client, "pages", replicated=replicated)

        @pages.cached(key=lambda db: 1, ttl=60, name="now")
        async def now(db):
            return datetime.now(UTC)

        first = await now(object())
        await pages.put("a", "1")
        assert (await now(object()), await pages.get_many(["a", "b"])) == (first, {"a": b"1"})
        await pages.clear()
        assert (await pages.get_many(["a"]), await pages.forget(now, None)) == ({}, False)


@pytest.mark.slow
@pytest.mark.parametrize("replicated", [False, True])
def test_a_result_that_is_too_large_is_returned_and_logged_once(kv, caplog, replicated):
    large = SharedCache(kv, "pages", replicated=replicated).cached(lambda: "x" * 3_000_000, name="large")
    assert len(large()) == len(large()) == 3_000_000
    assert caplog.text.count("the cache pages cannot keep a value") == 1


def test_a_ttl_may_be_a_timedelta_and_must_be_named(cache):
    results = iter([1, 2])
    once = cache.cached(ttl=timedelta(hours=1), name="once")(lambda: next(results))
    assert (once(), once()) == (1, 1)
    with pytest.raises(TypeError, match=r"cached\(ttl=60\)"):
        cache.cached(60)


@pytest.mark.slow
async def test_a_clear_does_not_undo_a_change_of_the_settings(cluster, kv):
    change_before_put(cluster, "/v1/caches/pages", {"capacity": "2MiB"})
    SharedCache(kv, "pages").clear()
    assert cluster.ask("GET", "/v1/caches")["caches"]["pages"]["capacity"] == "2MiB"
    change_before_put(cluster, "/v1/caches/pages", {"capacity": "3MiB"})
    async with AsyncClient(*cluster.endpoints) as client:
        await AsyncSharedCache(client, "pages").clear()
    assert cluster.ask("GET", "/v1/caches")["caches"]["pages"]["capacity"] == "3MiB"


@pytest.mark.slow
def test_a_clear_empties_a_cache_whose_change_the_node_has_not_seen(cluster, kv, monkeypatch):
    pages = SharedCache(kv, "pages")
    with monkeypatch.context() as patched:
        pages.put("a", "1")
        patched.setattr(DocumentCopy, "put", lambda *_: None)
        cluster.ask("PUT", "/v1/caches/pages", {"capacity": "2MiB"})
        cluster.advance(1)
    pages.clear()
    assert (pages.get("a"), cluster.ask("GET", "/v1/caches/pages")["capacity"]) == (None, "2MiB")


@pytest.mark.slow
def test_forget_finds_a_result_however_the_call_was_written(cache):
    results = iter(range(100))

    def price(item, size=1, unit="g", *, shop="north", currency="eur"):
        return next(results)

    for number, function in enumerate((price, passing(price), lru_cache(0)(price))):
        cached = cache.cached(function, name=f"price{number}")
        calls = [
            lambda f=cached: f("tea"),
            lambda f=cached: f(item="tea"),
            lambda f=cached: f("tea", size=1),
            lambda f=cached: f("tea", 1, shop="north"),
            lambda f=cached: f(shop="north", size=1, item="tea"),
        ]
        other = cached("tea", 2)
        for args, keywords in [(("tea",), {}), ((), {"item": "tea", "size": 1})]:
            before = [call() for call in calls]
            assert cache.forget(cached, *args, **keywords)
            assert min(call() for call in calls) > max(before)
        assert cached("tea", 2) == other


def test_a_default_that_cannot_be_in_a_key_does_not_hinder_forget(cache):
    results, unset = iter(range(100)), Unhashable()
    price = cache.cached(lambda item, db=unset: next(results), name="price")
    assert (price(item="tea"), cache.forget(price, "tea"), price(item="tea")) == (0, True, 1)


def test_a_stop_iteration_of_a_cached_function_reaches_its_caller(cache):
    first = cache.cached(lambda names: next(iter(names)), name="first")
    with pytest.raises(StopIteration):
        first(())


@pytest.mark.parametrize("replicated", [False, True])
def test_a_mutable_default_is_forgotten_whether_or_not_it_was_passed(kv, replicated):
    results, cache = iter(range(100)), SharedCache(kv, "pages", replicated=replicated)
    search = cache.cached(lambda tags=[]: next(results), name="search")
    assert [search(), search([]), cache.forget(search), search(), search([])] == [0, 1, True, 2, 3]


class Unhashable:
    __hash__ = None


def test_a_cache_keeps_no_object_alive_whose_results_it_has_evicted():
    cache = Cache(1)

    class Session:
        def __init__(self):
            self.user = cache.cached(self.load)

        def load(self, name):
            return name

    first, second = Session(), Session()
    assert first.user("ann") == second.user("ann") == "ann"
    first = weakref.ref(first)
    gc.collect()
    assert first() is None
    assert cache.forget(second.load, "ann")
