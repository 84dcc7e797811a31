"""The in-process cache."""

import asyncio
import functools
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock

import pytest

from kvstore.apps import Cache
from kvstore.apps.caches import local as caches
from kvstore.errors import InvalidArgument


@pytest.fixture
def clock(monkeypatch):
    """A clock that only the test advances."""
    now = [1000.0]
    monkeypatch.setattr(caches.time, "monotonic", lambda: now[0])
    return now


def test_get_put_delete(clock):
    cache = Cache(2, ttl="1m")
    cache.put("a", 1)
    cache.put("none", None, ttl=5)
    assert (cache.get("a"), cache.get("none", 7), cache.get("b"), cache.get("b", 7)) == (1, None, None, 7)
    clock[0] += 5
    assert cache.get("none", 7) == 7
    assert cache.delete("a")
    assert not cache.delete("a")
    cache.put("c", 3)
    clock[0] += 60
    assert cache.get("c") is None
    assert cache.stats() == (2, 2, 2, 4, 0)
    cache.clear()
    assert cache.stats() == (0, 0, 2, 4, 0)


def test_a_capacity_of_bytes():
    cache = Cache(10, weigh=len)
    cache.put("a", b"12345")
    cache.put("b", b"12345")
    cache.put("c", b"1")
    assert (cache.get("a"), cache.get("b"), cache.get("c")) == (None, b"12345", b"1")
    for number in range(100):
        cache.put(number, b"")
    assert len(cache) == 10


@pytest.mark.parametrize("ttl", [0, -1, "soon", True, "1 week"])
def test_what_is_no_ttl(ttl):
    with pytest.raises(InvalidArgument, match="^ttl must be "):
        Cache(1, ttl=ttl)
    with pytest.raises(InvalidArgument, match="^ttl must be "):
        Cache(1).put("a", 1, ttl=ttl)


def test_what_is_no_weight():
    with pytest.raises(InvalidArgument, match="weigh must return a whole number of at least 0, got -1"):
        Cache(1, weigh=lambda value: -1).put("a", 1)
    cache = Cache(1, weigh=lambda value: "heavy")
    for _ in range(2):
        with pytest.raises(InvalidArgument, match="weigh must return"):
            cache.get_or_load("a", str)


def waiters(cache, key, count):
    """Wait until the given number of callers wait for the key's load, not counting the caller that loads."""
    load = cache._loads._loads[key]
    while len(load._wakers) < count:
        threading.Event().wait(0.001)


def test_concurrent_callers_share_one_load():
    cache, calls, may_end = Cache(10), [], threading.Event()

    def load(key):
        calls.append(key)
        assert may_end.wait(10)
        return key.upper()

    with ThreadPoolExecutor(9) as threads:
        found = [threads.submit(cache.get_or_load, "ann", load) for _ in range(8)]
        while not calls:
            threading.Event().wait(0.001)
        waiters(cache, "ann", 7)
        may_end.set()
        assert [each.result() for each in found] == ["ANN"] * 8
    assert cache.get_or_load("ann", load) == "ANN"
    assert calls == ["ann"]


def test_the_error_of_a_load_reaches_all_and_is_not_kept():
    cache, calls, may_end = Cache(10), [], threading.Event()

    def fail(key):
        calls.append(key)
        assert may_end.wait(10)
        raise LookupError("no such user")

    with ThreadPoolExecutor(4) as threads:
        found = [threads.submit(cache.get_or_load, "ann", fail) for _ in range(4)]
        while not calls:
            threading.Event().wait(0.001)
        waiters(cache, "ann", 3)
        may_end.set()
        assert [str(each.exception()) for each in found] == ["no such user"] * 4
    assert calls == ["ann"]
    assert cache.get_or_load("ann", lambda key: 7) == 7


@pytest.mark.parametrize(
    ("overtake", "then"),
    [
        (lambda cache: cache.delete("ann"), None),
        (lambda cache: cache.clear(), None),
        (lambda cache: cache.put("ann", "new"), "new"),
    ],
)
def test_what_was_loaded_before_a_change_is_not_kept_after_it(overtake, then):
    cache = Cache(10)

    def load(key):
        overtake(cache)
        return "old"

    assert cache.get_or_load("ann", load) == "old"
    assert cache.get("ann") == then


def test_a_load_that_asks_for_itself_does_not_hang():
    cache = Cache(10)
    with pytest.raises(RuntimeError, match="loading 'ann' asks for itself"):
        cache.get_or_load("ann", lambda key: cache.get_or_load(key, str))

    async def again(key):
        return await cache.get_or_await(key, again)

    with pytest.raises(RuntimeError, match="loading 'ann' asks for itself"):
        asyncio.run(cache.get_or_await("ann", again))


async def test_one_load_for_all_tasks():
    cache, calls, may_end = Cache(10), [], asyncio.Event()

    async def load(key):
        calls.append(key)
        await may_end.wait()
        if len(calls) == 1:
            raise LookupError("no such user")
        return key.upper()

    for expected in (LookupError, str):
        tasks = [asyncio.create_task(cache.get_or_await("ann", load)) for _ in range(5)]
        await asyncio.sleep(0)
        may_end.set()
        found = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(each) for each in found] == [expected] * 5
        may_end.clear()
    assert calls == ["ann", "ann"]


async def test_another_loads_when_the_first_is_cancelled():
    cache, calls, may_end = Cache(10), [], asyncio.Event()

    async def load(key):
        calls.append(key)
        await may_end.wait()
        return 7

    first, second, third = (asyncio.create_task(cache.get_or_await("ann", load)) for _ in range(3))
    await asyncio.sleep(0)
    third.cancel()
    first.cancel()
    while len(calls) < 2:
        await asyncio.sleep(0)
    may_end.set()
    assert await second == 7
    assert first.cancelled()
    assert third.cancelled()
    assert cache.get("ann") == 7


def test_an_interrupt_affects_only_the_loading_caller():
    cache = Cache(10)

    def interrupted(key):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        cache.get_or_load("ann", interrupted)
    assert cache.get_or_load("ann", len) == 3


def test_functions_are_cached_by_their_arguments():
    cache, calls = Cache(10), []

    @cache.cached
    def add(left, right=0):
        """Add."""
        calls.append((left, right))
        return left + right

    @cache.cached
    def multiply(left, right=0):
        return left * right

    assert [add(1, right=2), add(1, right=2), multiply(1, right=2), add(2)] == [3, 3, 2, 2]
    assert calls == [(1, 2), (2, 0)]
    assert add.__doc__ == "Add."
    assert cache.forget(add, 1, right=2)
    assert not cache.forget(add, 1, right=2)
    assert add(1, right=2) == 3
    assert len(calls) == 3


async def test_coroutine_functions_are_cached_too():
    cache, calls = Cache(10), []

    @cache.cached
    async def double(number):
        calls.append(number)
        await asyncio.sleep(0)
        return 2 * number

    assert await asyncio.gather(double(2), double(2), double(3)) == [4, 4, 6]
    assert calls == [2, 3]


@pytest.mark.slow
def test_values_may_come_back_when_they_are_finalized():
    cache = Cache(2)

    class Value:
        def __del__(self):
            cache.put("finalized", True)

    done = threading.Event()

    def work():
        for number in range(50):
            cache.put(number, Value())
        gc.collect()
        done.set()

    gc.collect()  # The finalizers of other tests' garbage may wait for servers that are gone.
    threading.Thread(target=work, daemon=True).start()
    assert done.wait(10)
    assert len(cache) <= 2


def test_many_threads_at_once():
    cache = Cache(50, policy="sieve", ttl=0.005)

    def work(seed):
        for number in range(3000):
            key = (number * seed) % 120
            if number % 7 == 0:
                cache.delete(key)
            elif number % 3:
                assert cache.get(key, key) == key
            else:
                cache.put(key, key)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(1, 9)))
    stats = cache.stats()
    assert stats.entries == stats.weight <= 50


def test_methods_and_wrapped_functions_are_forgotten():
    cache = Cache(20)

    def logged(function):
        return functools.wraps(function)(lambda *args: function(*args))

    class Stock:
        @cache.cached
        def left(self, article): ...

        @classmethod
        @cache.cached
        def kinds(cls, article): ...

        @logged
        @cache.cached
        @logged
        def sold(self, article): ...

        def plain(self, article): ...

    stock = Stock()
    for function in (
        stock.left,
        Stock.kinds,
        stock.sold,
        cache.cached(stock.plain),
        functools.partial(Stock.left, stock),
    ):
        function("tea")
        assert [cache.forget(function, "tea"), len(cache)] == [True, 0], function


def test_forgetting_a_function_that_is_not_cached_is_refused():
    cache = Cache(10)
    cached = cache.cached(len)
    with pytest.raises(TypeError, match="is not decorated by this cache"):
        cache.forget(lambda text: cached(text), "tea")


async def test_an_iterator_is_not_kept_as_a_value():
    def users():
        yield "eve"

    async def stream():
        yield "eve"

    cache = Cache(10)
    for function in (users, stream, lambda: map(str, [1])):
        with pytest.raises(TypeError, match="return a list"):
            cache.cached(function)()
    with pytest.raises(TypeError, match="return a list"):
        await cache.get_or_await("k", lambda _: asyncio.sleep(0, users()))
    assert len(cache) == 0
    assert cache.get_or_load("k", lambda _: MagicMock()) is cache.get("k")


def test_a_coroutine_is_not_kept_as_a_value():
    cache = Cache(10)

    async def load(key): ...

    with pytest.raises(TypeError, match="use get_or_await"):
        cache.get_or_load("k", load)
    assert len(cache) == 0
