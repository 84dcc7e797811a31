"""What a process has reserved by `prefetch` and not spent goes back, once."""

# ruff: noqa: F811 - fixtures

from multiprocessing import get_context

import pytest

from kvstore.apps import AsyncLimiter, Limiter
from kvstore.base import forks
from kvstore.client import AsyncClient, Client
from kvstore.client.steps import BLOCKING, run
from tests.support.either_client import Awaiting, cluster, kv  # noqa: F401
from tests.support.forks import forks_with_threads
from tests.support.processes import until

POLICY = {"by": "user", "rate": "10000/hour", "prefetch": 0.2}
USED = 60


class Worker:
    """A limiter with an allowance. Its clock moves only when a test sets `now_s`."""

    def __init__(self, cluster, kv):
        cluster.put_policy("hourly", POLICY)
        self.cluster, self.now_s = cluster, 100.0
        self.limiter = kv.run(AsyncLimiter, kv) if isinstance(kv, Awaiting) else Limiter(kv)
        self.limiter._limits._clock_s = lambda: self.now_s
        self.limiter.check()
        until(self.limiter._has_policies.is_set)
        self.limiter.check(user="ann", cost=50)
        self.now_s += 1
        self.limiter.check(user="ann", cost=10)
        assert self.charged() == 100

    def charged(self):
        return 10_000 - self.cluster.ask("POST", "/v1/limits/peek", {"user": "ann"})["limits"][0]["remaining"]

    def expire(self):
        self.now_s += 1
        until(lambda: not self.limiter._is_refunding)


@pytest.fixture
def worker(cluster, kv):
    return Worker(cluster, kv)


def test_it_goes_back_when_it_expires_and_not_again(worker, kv):
    worker.expire()
    assert worker.charged() == USED
    worker.limiter.check(user="ann")
    kv.close()
    assert worker.charged() == USED + 1


def test_it_goes_back_when_the_client_is_closed(worker, kv):
    kv.close()
    assert worker.charged() == USED


@pytest.mark.parametrize("kv", [AsyncClient], indirect=True)
def test_closing_the_limiter_also_refunds_an_allowance_that_is_on_its_way(worker):
    async def spend_and_close(limiter):
        await limiter.check(user="ann", cost=38)
        assert all(each.is_asking for each in limiter._limits.unsettled)
        await limiter.close()

    worker.limiter.run(spend_and_close, worker.limiter)
    assert worker.charged() == USED + 38


@pytest.mark.slow
def test_a_change_of_another_policy_loses_no_refund(worker, cluster):
    cluster.put_policy("other", {"by": "ip", "rate": "1/hour"})
    until(lambda: len(worker.limiter._rules()) == 2)
    worker.expire()
    assert worker.charged() == USED


@pytest.mark.slow
def test_a_policy_that_counts_anew_gets_no_refund(worker, cluster):
    cluster.put_policy("hourly", POLICY | {"algorithm": "token-bucket"})
    until(lambda: worker.limiter._rules()[0].limit.burst)
    cluster.seen.clear()
    worker.expire()
    assert cluster.limit_requests == []


@pytest.mark.slow
@forks_with_threads
@pytest.mark.parametrize("kv", [Client], indirect=True)
def test_a_forked_child_refunds_nothing_of_its_parent(worker, kv):
    surviving = worker.limiter._refund(BLOCKING, forks.process())  # as a greenlet would

    def in_child():
        worker.now_s += 1
        run(surviving)
        kv.close()

    child = get_context("fork").Process(target=in_child)
    child.start()
    child.join(60)
    assert (child.exitcode, worker.charged()) == (0, 100)
    kv.close()
    assert worker.charged() == USED
