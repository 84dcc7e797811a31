"""A shard without a leader is no outage of the other shards."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.apps import AsyncLimiter, Limiter
from kvstore.apps.breaker import ELECTION_S, OUTAGE_FAILURES, CircuitBreaker
from kvstore.client import AsyncClient, Client
from tests.support.live_cluster import LiveCluster
from tests.support.processes import until


@pytest.fixture(params=["async", "blocking"])
def limited(request):
    """The cluster, a function that checks users at once, and users of a lost and of a healthy shard."""
    with LiveCluster(3, replication=1) as cluster, asyncio.Runner() as runner:
        cluster.put_policy("api", {"by": "user", "rate": "3/hour", "on_outage": "open"})
        leaders = cluster.leaders
        lost, healthy = (
            cluster.key_of_shard(leaders.index(name), "user:u").decode().removeprefix("user:")
            for name in ("n3", "n1")
        )
        if request.param == "async":
            kv = AsyncClient(cluster.addresses["n1"])
            limiter = AsyncLimiter(kv)

            async def gather(users):
                return await asyncio.gather(*(limiter.check(user=each) for each in users))

            def check(*users):
                return [each.allowed for each in runner.run(gather(users))]
        else:
            kv = Client(cluster.addresses["n1"])
            limiter = Limiter(kv)

            def check(*users):
                with ThreadPoolExecutor(len(users)) as pool:
                    return list(pool.map(lambda each: limiter.check(user=each).allowed, users))

        until(lambda: check(healthy) == [False])
        cluster.stop("n3")
        yield cluster, check, lost, healthy
        if request.param == "async":
            runner.run(limiter.close())
            runner.run(kv.close())
        else:
            kv.close()


@pytest.mark.slow
def test_checks_of_a_lost_shard_open_no_circuit_breaker_and_are_soon_sent_only_once(limited):
    cluster, check, lost, healthy = limited
    for _ in range(OUTAGE_FAILURES + 1):
        sent_count = len(cluster.limit_requests)
        assert check(lost) == [True]
    assert len(cluster.limit_requests) == sent_count + 1
    assert check(healthy) == [False]
    assert check(*[lost, healthy] * 10) == [True, False] * 10


def lost_at(times, addresses=("a",)):
    """When a shard counts as lost, if the node `a` says at these times that it has no leader."""
    breaker = CircuitBreaker()
    return [now for now in times if breaker.note_leaderless(1, "a", set(addresses), now)]


def test_a_shard_is_given_up_once_it_has_had_no_leader_for_longer_than_an_election():
    assert lost_at([0, 1, 2, ELECTION_S, 4]) == [ELECTION_S, 4]


def test_two_elections_do_not_add_up():
    assert lost_at([0, 1, 10, 11]) == []


def test_a_shard_is_not_given_up_while_another_node_may_reach_it():
    assert lost_at(range(10), addresses="ab") == []
