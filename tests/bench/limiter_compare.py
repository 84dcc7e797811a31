"""Compares `Limiter.allow` with the in-memory moving window of `limits`:

    pip install -e '.[bench]'
    python -m tests.bench.limiter_compare [--clients 10000] [--threads 8] [--calls 40000] [--rounds 7]

Both answer the same calls in turns, and the medians are compared. Processor time is meaningful on a busy
machine too.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from threading import Barrier, Thread

from limits import RateLimitItemPerMinute
from limits.storage import MemoryStorage
from limits.strategies import MovingWindowRateLimiter

from kvstore.apps import Limiter

RATE = 100


def ours(algorithm: str) -> Callable[[str], bool]:
    return Limiter({"rate": RATE, "period": "minute", "algorithm": algorithm}).allow


def theirs() -> Callable[[str], bool]:
    limiter, item = MovingWindowRateLimiter(MemoryStorage()), RateLimitItemPerMinute(RATE)
    return lambda client: limiter.hit(item, client)


def call_us(
    allow: Callable[[str], bool], clients: list[str], threads: int, calls: int
) -> tuple[float, float]:
    """Wall-clock and processor microseconds per call. Each thread starts at another client."""
    barrier = Barrier(threads + 1)

    def work(number: int) -> None:
        start = number * len(clients) // threads
        mine = (clients[start:] + clients[:start]) * (calls // len(clients) + 1)
        barrier.wait()
        for client in mine[:calls]:
            allow(client)
        barrier.wait()

    workers = [Thread(target=work, args=(number,)) for number in range(threads)]
    for worker in workers:
        worker.start()
    barrier.wait()
    began, used = time.perf_counter(), time.process_time()
    barrier.wait()
    took, used = time.perf_counter() - began, time.process_time() - used
    for worker in workers:
        worker.join()
    return took / (threads * calls) * 1e6, used / (threads * calls) * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", type=int, default=10_000)
    parser.add_argument("--threads", type=int, default=8)
    parser.add_argument("--calls", type=int, default=40_000, help="of each thread in each round")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()

    clients = [f"client-{number}" for number in range(options.clients)]
    limiters = {
        "limits, moving window": theirs(),
        "sliding-log": ours("sliding-log"),
        "token-bucket": ours("token-bucket"),
    }
    took: dict[str, list[tuple[float, float]]] = {name: [] for name in limiters}
    for _ in range(options.rounds):
        for name, allow in limiters.items():
            took[name].append(call_us(allow, clients, options.threads, options.calls))
    medians = {
        name: [statistics.median(each) for each in zip(*rows, strict=True)] for name, rows in took.items()
    }
    reference = medians["limits, moving window"]
    print(f"{'':24}{'us a call':>10}{'processor':>12}")
    for name, (clock_us, used_us) in medians.items():
        print(
            f"{name:24}{clock_us:10.2f}{used_us:12.2f}   {reference[0] / clock_us:.1f} and "
            f"{reference[1] / used_us:.1f} times as fast"
        )


if __name__ == "__main__":
    main()
