"""Compares `Cache` with cachetools and cachebox (written in Rust):

    pip install -e '.[bench]'
    python -m tests.bench.cache_compare [--entries 10000] [--calls 100000] [--rounds 9]

The caches take turns with the same calls. The medians of their processor time are compared, which is
meaningful on a busy machine too. `hit` reads cached keys; `trace` draws from ten times as many keys as fit
(Zipf distribution), and puts the missing keys.
"""

import argparse
import random
import statistics
import time
from collections.abc import Callable
from itertools import accumulate
from threading import Lock
from typing import Any, NamedTuple

import cachebox
import cachetools

from kvstore.apps import Cache

TTL_S = 600


class Calls(NamedTuple):
    get: Callable[[Any], Any]
    put: Callable[[Any, Any], Any]


def ours(capacity: int, policy: str, ttl: float | None = None) -> Calls:
    cache: Cache[Any, Any] = Cache(capacity, policy=policy, ttl=ttl)
    return Calls(cache.get, cache.put)


def with_lock(cache: Any) -> Calls:
    """Guard the cache with a lock, as its documentation advises for use from several threads."""
    lock = Lock()

    def get(key: Any) -> Any:
        with lock:
            return cache.get(key)

    def put(key: Any, value: Any) -> None:
        with lock:
            cache[key] = value

    return Calls(get, put)


def in_rust(cache: Any) -> Calls:
    return Calls(cache.get, cache.insert)


def hit_ns(calls: Calls, keys: list[str]) -> float:
    get, began = calls.get, time.thread_time_ns()
    for key in keys:
        get(key)
    return (time.thread_time_ns() - began) / len(keys)


def trace_ns(calls: Calls, keys: list[str]) -> float:
    (get, put), began = calls, time.thread_time_ns()
    for key in keys:
        if get(key) is None:
            put(key, 1)
    return (time.thread_time_ns() - began) / len(keys)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--entries", type=int, default=10_000)
    parser.add_argument("--calls", type=int, default=100_000, help="in each round")
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()

    size, rng = options.entries, random.Random(1)
    caches = {
        "cachetools TTL, lock": with_lock(cachetools.TTLCache(size, TTL_S)),
        "cachetools LRU, lock": with_lock(cachetools.LRUCache(size)),
        "cachebox LRU": in_rust(cachebox.LRUCache(size)),
        "lru, ttl": ours(size, "lru", TTL_S),
        "sieve, ttl": ours(size, "sieve", TTL_S),
        **{policy: ours(size, policy) for policy in ("lru", "lfu", "fifo", "sieve")},
    }
    names = [f"key-{number}" for number in range(10 * size)]
    weights = list(accumulate(rank**-0.9 for rank in range(1, len(names) + 1)))
    took: dict[str, list[tuple[float, float]]] = {name: [] for name in caches}
    for _ in range(options.rounds):
        there = rng.choices(names[:size], k=options.calls)
        asked = rng.choices(names, cum_weights=weights, k=options.calls)
        for name, calls in caches.items():
            for key in names[:size]:
                calls.put(key, 1)
            took[name].append((hit_ns(calls, there), trace_ns(calls, asked)))
    medians = {
        name: [statistics.median(each) for each in zip(*rows, strict=True)] for name, rows in took.items()
    }
    ttl_ns, rust_ns = medians["cachetools TTL, lock"][0], medians["cachebox LRU"][0]
    print(f"{'ns a call':22}{'hit':>8}{'trace':>8}   a hit beside cachetools TTL and cachebox")
    for name, (hit, trace) in medians.items():
        print(f"{name:22}{hit:8.0f}{trace:8.0f}   {hit / ttl_ns:.2f} and {hit / rust_ns:.1f} times")


if __name__ == "__main__":
    main()
