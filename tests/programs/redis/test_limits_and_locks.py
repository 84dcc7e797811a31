"""The package `limits` and redis-py's Lock, each used by several threads at once."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import limits
import pytest
import redis
from limits.strategies import STRATEGIES
from redis.exceptions import LockNotOwnedError

from tests.programs.running import WAIT_S, eventually

THREADS = 4


@contextmanager
def repeated(step):
    """Threads call `step` until the block ends. Yields the list of its results."""
    results, is_over = [], Event()

    def repeat():
        while not is_over.is_set():
            results.append(step())

    with ThreadPoolExecutor(THREADS) as pool:
        threads = [pool.submit(repeat) for _ in range(THREADS)]
        try:
            yield results
        finally:
            is_over.set()
            for thread in threads:
                thread.result(WAIT_S)


def go_on(results):
    enough = len(results) + 10 * THREADS
    eventually(lambda: len(results) >= enough)


def test_limits_counts_each_hit_once_and_refuses_the_third_of_two(server):
    storage = limits.storage.storage_from_string(server.url)
    limiters = {name: strategy(storage) for name, strategy in STRATEGIES.items()}
    two, many = limits.parse("2/year"), limits.parse("1000000/year")
    assert all(limiter.hit(two, name) for name, limiter in limiters.items())

    with repeated(lambda: all(limiter.hit(many, name) for name, limiter in limiters.items())) as rounds:
        go_on(rounds)
        server.disturb()
        go_on(rounds)

    assert all(rounds)
    for name, limiter in limiters.items():
        assert limiter.get_window_stats(many, name).remaining == many.amount - len(rounds), name
        assert [limiter.hit(two, name), limiter.hit(two, name)] == [True, False], name
        limiter.clear(two, name)
        assert limiter.test(two, name)
    assert storage.check()
    assert storage.reset() == len(limiters)


def test_a_lock_excludes_and_ends_at_its_timeout(server):
    client = redis.from_url(server.url)
    held = client.lock("held", timeout=600)
    assert held.acquire()

    def increment():
        with client.lock("mutex", timeout=600, sleep=0.01):
            client.set("count", int(client.get("count") or 0) + 1)

    with repeated(increment) as rounds:
        go_on(rounds)
        server.disturb()
        go_on(rounds)

    assert int(client.get("count")) == len(rounds)
    assert not client.lock("held").acquire(blocking=False)
    assert held.extend(0.05, replace_ttl=True)
    assert client.lock("held").acquire(blocking_timeout=WAIT_S)
    with pytest.raises(LockNotOwnedError):
        held.release()
