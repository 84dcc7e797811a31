"""`acquire`: waiting until a limit admits a request."""

import asyncio
import time

import pytest

from kvstore.apps import AsyncLimiter, Limiter, Verdict
from kvstore.apps.limits.waiting import AsyncQueues
from kvstore.client import AsyncClient, Client
from kvstore.errors import InvalidArgument, RateLimited
from tests.support.live_cluster import LiveCluster


@pytest.mark.parametrize("algorithm", ["sliding-log", "leaky-bucket"])
def test_a_worker_is_held_to_the_rate(algorithm):
    limiter, start = Limiter({"rate": "1/50ms", "algorithm": algorithm}), time.monotonic()
    assert all(limiter.acquire("ann").allowed for _ in range(3))
    assert time.monotonic() - start >= 0.095


@pytest.mark.parametrize("timeout", [0, 600, "10m"])
def test_a_wait_that_would_outlast_the_timeout_does_not_begin(timeout):
    limiter = Limiter("1/hour")
    limiter.acquire(timeout=timeout)
    with pytest.raises(RateLimited) as raised:
        limiter.acquire(timeout=timeout)
    assert raised.value.fields["retry_after"] > 3000


@pytest.mark.parametrize("timeout", [-1, "soon", float("nan")])
def test_a_bad_timeout_is_refused(timeout):
    with pytest.raises(InvalidArgument, match="timeout must be"):
        Limiter("1/hour").acquire(timeout=timeout)


async def test_waiters_take_turns_and_one_that_leaves_frees_its_place():
    queues, is_open, admitted = AsyncQueues(), False, []

    async def work(number, wait_s=None):
        async def check():
            return Verdict(is_open or number > 1, 0.001)

        await queues.acquire("ann", check, wait_s)
        admitted.append(number)

    first, *others = [asyncio.create_task(work(number)) for number in range(4)]
    await asyncio.sleep(0)
    with pytest.raises(RateLimited, match="earlier callers"):
        await work(9, 0.01)
    first.cancel()
    is_open = True
    await asyncio.gather(*others)
    assert admitted == [1, 2, 3]


async def test_workers_wait_for_the_clusters_policies_but_not_for_a_block():
    with LiveCluster(1) as cluster, Client(*cluster.endpoints) as blocking:
        cluster.put_policy("jobs", {"by": "user", "rate": "2/100ms", "rates": {"user:eve": 0}})
        async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
            start = time.monotonic()
            workers = [limiter.acquire(user="ann") for _ in range(3)]
            workers += [asyncio.to_thread(Limiter(blocking).acquire, user="ann") for _ in range(2)]
            assert all(each.allowed for each in await asyncio.gather(*workers))
            assert time.monotonic() - start >= 0.19
            with pytest.raises(RateLimited, match="jobs"):
                await limiter.acquire(user="eve")
