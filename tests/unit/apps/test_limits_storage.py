"""The strategies of `limits` on our storage, compared with the same strategies on its in-memory storage."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import RateLimitItemPerMinute, parse
from limits.aio import strategies as aio_strategies
from limits.errors import StorageError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import kvstore.apps.limits_storage  # noqa: F401 - registers the schemes
from kvstore.errors import InvalidArgument
from tests.support.live_cluster import LiveCluster, problem

FIVE = RateLimitItemPerMinute(5)


@pytest.fixture
def cluster():
    with LiveCluster() as cluster:
        yield cluster


def uri_of(cluster, scheme="kvstore"):
    return f"{scheme}://{','.join(cluster.endpoints)}"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_strategy_says_what_it_says_in_memory(cluster, strategy):
    ours = STRATEGIES[strategy](storage_from_string(uri_of(cluster)))
    theirs = STRATEGIES[strategy](storage_from_string("memory://"))
    for cost in (1, 2, 3, 2, 1):
        assert ours.test(FIVE, "ann", cost=cost) == theirs.test(FIVE, "ann", cost=cost)
        assert ours.hit(FIVE, "ann", cost=cost) == theirs.hit(FIVE, "ann", cost=cost)
        assert ours.get_window_stats(FIVE, "ann").remaining == theirs.get_window_stats(FIVE, "ann").remaining
    assert ours.hit(FIVE, "bob", cost=5)
    ours.clear(FIVE, "ann")
    assert ours.get_window_stats(FIVE, "ann").remaining == 5
    assert ours.hit(FIVE, "ann", cost=5)


@pytest.mark.parametrize("strategy", ["moving-window", "fixed-window"])
def test_a_window_ends_when_it_does_in_memory(cluster, strategy):
    ours = STRATEGIES[strategy](storage_from_string(uri_of(cluster)))
    theirs = STRATEGIES[strategy](storage_from_string("memory://"))
    for count in range(6):
        for limiter in (ours, theirs):
            limiter.hit(FIVE, "ann")
        found, expected = ours.get_window_stats(FIVE, "ann"), theirs.get_window_stats(FIVE, "ann")
        assert found.remaining == expected.remaining
        assert found.reset_time == pytest.approx(expected.reset_time, abs=1), count


async def test_the_strategies_of_asyncio(cluster):
    storage = storage_from_string(uri_of(cluster, "async+kvstore"))
    for kind in (
        aio_strategies.MovingWindowRateLimiter,
        aio_strategies.FixedWindowRateLimiter,
        aio_strategies.SlidingWindowCounterRateLimiter,
    ):
        limiter, name = kind(storage), kind.__name__
        assert sum(await asyncio.gather(*(limiter.hit(FIVE, name) for _ in range(15)))) == 5
        assert not await limiter.test(FIVE, name)
        assert (await limiter.get_window_stats(FIVE, name)).remaining == 0
        await limiter.clear(FIVE, name)
        assert await limiter.test(FIVE, name)
    assert await storage.check()


def test_a_storage_of_asyncio_serves_one_loop_after_another(cluster):
    limiter = aio_strategies.MovingWindowRateLimiter(storage_from_string(uri_of(cluster, "async+kvstore")))
    assert [asyncio.run(limiter.hit(FIVE, "ann")) for _ in range(6)] == [True] * 5 + [False]


def test_of_many_threads_exactly_as_many_pass_as_the_limit_says(cluster):
    limiter = STRATEGIES["moving-window"](storage_from_string(uri_of(cluster)))
    passed = []
    threads = [threading.Thread(target=lambda: passed.append(limiter.hit(FIVE, "ann"))) for _ in range(15)]
    are_started = threading.Event()
    cluster.before = lambda seen: are_started.wait(5) and None
    for thread in threads:
        thread.start()
    are_started.set()
    for thread in threads:
        thread.join()
    assert sorted(passed) == [False] * 10 + [True] * 5
    assert len(cluster.limit_requests) < 15


def test_what_a_moving_window_cannot_hold_is_reported(cluster):
    limiter = STRATEGIES["moving-window"](storage_from_string(uri_of(cluster)))
    with pytest.raises(InvalidArgument, match="rate must be at most 10000 with sliding-log"):
        limiter.hit(parse("20000/day"), "ann")


def test_errors_are_wrapped_on_request(cluster):
    cluster.before = lambda seen: problem(403, "denied")
    storage = storage_from_string(uri_of(cluster), wrap_exceptions=True)
    with pytest.raises(StorageError):
        storage.incr("key", 60)
    assert not storage.check()


@pytest.mark.parametrize("uri", ["kvstore://", "async+kvstore://"])
def test_a_storage_needs_nodes(uri):
    with pytest.raises(InvalidArgument, match="storage_uri must name nodes, like kvstore://"):
        storage_from_string(uri)


def test_all_counters_at_once_are_not_cleared(cluster):
    with pytest.raises(NotImplementedError, match="cleared by key"):
        storage_from_string(uri_of(cluster)).reset()


@pytest.fixture(params=["kvstore", "async+kvstore"])
def limiter_of(cluster, request):
    """Returns a function that calls a method of a strategy, whether the strategy is sync or async."""
    storage = storage_from_string(uri_of(cluster, request.param))
    with asyncio.Runner() as runner:

        def make(strategy):
            if request.param == "kvstore":
                limiter = STRATEGIES[strategy](storage)
                return lambda method, *args, **more: getattr(limiter, method)(*args, **more)
            limiter = aio_strategies.STRATEGIES[strategy](storage)
            return lambda method, *args, **more: runner.run(getattr(limiter, method)(*args, **more))

        yield make


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("limit", ["0/day", "2/day"])
def test_a_rate_or_a_cost_of_zero_does_what_it_does_in_memory(limiter_of, strategy, limit):
    ours, theirs, item = (
        limiter_of(strategy),
        STRATEGIES[strategy](storage_from_string("memory://")),
        parse(limit),
    )
    for cost in (0, 1, 0, 1, 0, 1, 0):
        assert ours("test", item, "ann", cost=cost) == theirs.test(item, "ann", cost=cost)
        assert ours("hit", item, "ann", cost=cost) == theirs.hit(item, "ann", cost=cost)
        assert (
            ours("get_window_stats", item, "ann").remaining == theirs.get_window_stats(item, "ann").remaining
        )


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("rate", [1, 10])
@pytest.mark.parametrize("hours", [0, 0.5, 1.2])
def test_the_reset_time_is_when_the_next_hit_passes(cluster, limiter_of, strategy, rate, hours):
    call, item = limiter_of(strategy), parse(f"{rate}/hour")
    call("hit", item, "ann", cost=rate)
    cluster.advance(hours * 3600)
    while call("hit", item, "ann"):
        pass
    stats = call("get_window_stats", item, "ann")
    assert stats.remaining == 0
    cluster.advance(stats.reset_time - time.time() - 30)
    assert not call("test", item, "ann")
    cluster.advance(60)
    assert call("hit", item, "ann")


def test_a_storage_of_asyncio_serves_the_loops_of_several_threads(cluster):
    limiter = aio_strategies.MovingWindowRateLimiter(storage_from_string(uri_of(cluster, "async+kvstore")))

    async def hit_often():
        return sum([await limiter.hit(FIVE, "ann") for _ in range(10)])

    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(lambda _: asyncio.run(hit_often()), range(4))) == 5
