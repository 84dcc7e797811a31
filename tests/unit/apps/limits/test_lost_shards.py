"""A shard without a leader is no outage of the other shards."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import combinations

import pytest

from kvstore.apps import AsyncLimiter, Limiter
from kvstore.apps.breaker import ELECTION_S, OUTAGE_FAILURES, CircuitBreaker
from kvstore.apps.limits.asking import ask
from kvstore.client import AsyncClient, Client
from kvstore.client.transport.exchange import Event, Failure, Fault, Sleep
from tests.support.limit_replies import ALLOWED, reply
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


@pytest.mark.slow
def test_no_allowance_is_asked_of_a_lost_shard_until_it_is_back():
    with LiveCluster(3, replication=1) as cluster, Client(cluster.addresses["n1"]) as kv:
        cluster.put_policy("api", {"by": "user", "rate": "10000/hour", "prefetch": 0.2})
        user = cluster.key_of_shard(cluster.leaders.index("n3"), "user:u").decode().removeprefix("user:")
        limiter, now_s = Limiter(kv), 100.0
        limiter._limits._clock_s = lambda: now_s
        limiter.check(user=user)
        until(limiter._has_policies.is_set)

        def asks_for_allowance():
            nonlocal now_s
            now_s += 1
            before = len(cluster.requests("POST", "/v1/limits/allowances"))
            limiter.check(user=user, cost=50)
            return len(cluster.requests("POST", "/v1/limits/allowances")) > before

        until(asks_for_allowance)
        cluster.stop("n3")
        asks_for_allowance()
        assert not any(asks_for_allowance() for _ in range(3))
        cluster._call(lambda: cluster._start_node("n3"))
        until(asks_for_allowance)


class Process:
    """A limiter's requests to scripted nodes, in virtual time."""

    def __init__(self, *nodes):
        self.addresses = {node: f"{node.replace('+', '-')}:1" for node in nodes}
        with Client(*self.addresses.values()) as kv:
            self.core = kv._driver.core
        listed = [{"id": node, "client": address} for node, address in self.addresses.items()]
        self.core.routes.learn({"shards": [{"id": 1, "start": 0}], "nodes": listed, "epoch": "1"}, 0)
        self.breaker, self.now = CircuitBreaker(), 100.0

    def check(self, answer):
        """Return whether a check is allowed, and how long it pauses. `answer` gets the name of a node."""
        outcomes, paused_s = {}, 0
        nodes = {address: node for node, address in self.addresses.items()}
        plan = ask(self.core, self.breaker, [b"\x80"], outcomes.__setitem__, 9, Event(self.now, 0.5))
        with suppress(StopIteration):
            effect = next(plan)
            while True:
                self.now += 0.001
                if isinstance(effect, Sleep):
                    self.now += effect.seconds
                    paused_s += effect.seconds
                    event = Event(self.now, 0.5)
                elif (found := answer(nodes[effect.address])) is None:
                    event = Event(self.now, 0.5, failure=Failure(Fault.NOT_SENT, ""))
                else:
                    event = Event(self.now, 0.5, reply=found)
                effect = plan.send(event)
        return outcomes.get(0) == {"allowed": True}, paused_s


def leaderless(seconds):
    fields = {"leaderless_shard": 1, "leaderless_ms": int(seconds * 1000)}
    return reply(200, {"results": [{"status": 504, "code": "outcome-unknown", "detail": "", **fields}]})


LOST = leaderless(ELECTION_S)


@pytest.mark.parametrize("count", [1, 3, 12])
def test_rare_checks_of_a_lost_shard_do_not_wait(count):
    process = Process(*(f"n{number}" for number in range(count)))
    for _ in range(3):
        assert process.check(lambda node: LOST) == (False, 0)
        process.now += 60


def test_checks_do_not_wait_for_the_word_of_a_lost_machine():
    process = Process("a", "b", "b+2", "b+3")
    for _ in range(9):
        assert process.check(lambda node: LOST if node == "a" else None) == (False, 0)


def test_the_addresses_that_must_agree_are_those_that_are_asked():
    nodes = "a", "b", "b+2", "c", "c+2"
    for failed in (each for count in range(len(nodes)) for each in combinations(nodes, count)):
        process = Process(*nodes)
        routes = process.core.routes
        for node in failed:
            routes.note_failure(process.addresses[node], 0)
        assert set(routes.preferred) == {routes.order(None, 0)[0] for _ in nodes}


def test_nodes_that_are_cut_off_from_a_leader_fail_no_check():
    process = Process("a", "a+2", "b")
    process.check(lambda node: LOST)
    process.now += ELECTION_S
    for _ in range(9):
        assert process.check(lambda node: ALLOWED if node == "b" else LOST) == (True, 0)


@pytest.mark.parametrize("cut_off", [None, "a"])
def test_an_election_just_after_a_long_outage_fails_no_check(cut_off):
    process = Process("a", "b")
    process.check(lambda node: LOST)
    process.now += ELECTION_S if cut_off else 0.5
    began_at = process.now

    def answer(node):
        lasted_s = process.now - began_at
        return LOST if node == cut_off else ALLOWED if lasted_s > 1 else leaderless(lasted_s)

    assert process.check(answer)[0]
