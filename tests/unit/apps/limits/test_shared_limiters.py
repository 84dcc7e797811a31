"""`AsyncLimiter(kv)` and `Limiter(kv)` against a cluster's rate limit routes."""

import asyncio
import os
import threading
from multiprocessing import get_context

import msgpack
import pytest

from kvstore.apps import AsyncLimiter, Limiter, breaker
from kvstore.apps.limits.shared_limits import Recent
from kvstore.client import AsyncClient, Client
from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.batch import BATCH_BYTES_MAX
from kvstore.client.coalesce import OPS_MAX
from kvstore.errors import InvalidArgument, Unavailable
from tests.support.forks import forks_with_threads
from tests.support.live_cluster import Drop, LiveCluster, problem
from tests.support.processes import until


@pytest.fixture
def cluster():
    with LiveCluster() as cluster:
        yield cluster


@pytest.fixture(params=["async", "blocking"])
def shared(cluster, request):
    """The `check` of the async or the blocking limiter, for tests that make one check at a time."""
    if request.param == "blocking":
        with Client(*cluster.endpoints) as kv:
            yield Limiter(kv).check
        return
    with asyncio.Runner() as runner:
        kv = AsyncClient(*cluster.endpoints)
        limiter = AsyncLimiter(kv)
        yield lambda **options: runner.run(limiter.check(**options))
        runner.run(limiter.close())
        runner.run(kv.close())


def deny_all_but_limits(seen):
    return None if seen.target.startswith("/v1/limits/") else problem(403, "denied")


def charged(cluster):
    """The number of allowed checks, and of units that the nodes have granted in advance."""
    answers = [msgpack.unpackb(seen.response.body) for seen in cluster.limit_requests if seen.response]
    checks = [result for answer in answers for result in answer.get("results", ())]
    return sum(each["allowed"] for each in checks) + sum(each.get("granted", 0) for each in answers)


def given_back(cluster):
    return sum(msgpack.unpackb(seen.body).get("unused", 0) for seen in cluster.limit_requests)


def share_clock(cluster, limiter):
    """Stop the clocks of the nodes and of the limiter. Returns a function that advances both."""
    now_s = 100.0

    def advance(seconds):
        nonlocal now_s
        cluster.advance(seconds)
        now_s += seconds

    cluster.stop_clock()
    limiter._limits._clock_s = lambda: now_s
    return advance


@pytest.mark.slow
def test_a_verdict_says_what_an_answer_needs(cluster, shared):
    cluster.put_policy("api-minute", {"by": "user", "rate": "3/minute", "endpoints": ["POST /api/*"]})
    verdict = shared(user="ann", endpoint="POST /api/x", cost=2)
    assert verdict.allowed
    assert verdict.headers == {
        "RateLimit-Policy": '"api-minute";q=3;w=60',
        "RateLimit": '"api-minute";r=1;t=60',
    }
    verdict = shared(user="ann", endpoint="POST /api/x", cost=2)
    assert not verdict.allowed
    assert 50 < verdict.retry_after <= 60
    assert verdict.headers["Retry-After"] == "60"
    assert verdict.headers["Cache-Control"] == "no-store"
    assert verdict.problem()["violated-policies"] == ["api-minute"]
    assert shared(user="ann", endpoint="POST /api/x").allowed


def test_what_no_policy_counts_is_not_asked_for(cluster, shared):
    cluster.put_policy("writes", {"by": "user", "rate": "1/minute", "endpoints": ["POST /*"]})
    assert all(shared(user="ann", endpoint="GET /x").allowed for _ in range(3))
    assert not cluster.limit_requests


@pytest.mark.slow
def test_a_changed_policy_holds_without_a_restart(cluster, shared):
    cluster.put_policy("all", {"by": "all", "rate": "1/minute"})
    assert [shared().allowed for _ in range(2)] == [True, False]
    cluster.put_policy("all", {"by": "all", "rate": "5/minute"})
    assert shared().headers["RateLimit-Policy"] == '"all";q=5;w=60'
    cluster.ask("DELETE", "/v1/limits/policies/all")
    until(lambda: shared().headers == {})


def test_a_key_leaves_the_process_as_a_hash(cluster, shared):
    cluster.put_policy("keys", {"by": "key", "rate": "1/minute"})
    assert [shared(key="secret").allowed for _ in range(2)] == [True, False]
    assert not any(b"secret" in seen.body for seen in cluster.limit_requests)


@pytest.mark.slow
def test_a_lost_answer_charges_nothing_twice(cluster, shared):
    cluster.put_policy("all", {"by": "all", "rate": "5/minute"})
    lost = []

    def lose_one(seen):
        if seen.target.startswith("/v1/limits/") and not lost:
            lost.append(seen)
            raise Drop

    cluster.after = lose_one
    assert shared().headers["RateLimit"].startswith('"all";r=4;')
    assert lost
    assert cluster.ask("POST", "/v1/limits/peek", {})["limits"][0]["remaining"] == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"ip": "here"}, InvalidArgument, "ip must be an address"),
        ({"cost": 0}, InvalidArgument, "cost must be a whole number from 1 on, got 0"),
        ({"cost": 1.5}, InvalidArgument, "cost must be a whole number from 1 on, got 1.5"),
        ({"cost": True}, InvalidArgument, "cost must be a whole number from 1 on, got True"),
        ({"cost": 2**70}, InvalidArgument, "cost must be a whole number from 1 on"),
        ({"user": 7}, TypeError, "user must be text, not int"),
        ({"user": "\ud800"}, InvalidArgument, "user holds half of a surrogate pair"),
        ({"cost": 6}, InvalidArgument, "a cost of 6 could never pass"),
    ],
)
def test_bad_arguments_are_named(cluster, shared, arguments, error, message):
    cluster.put_policy("all", {"by": "all", "rate": "5/minute"})
    with pytest.raises(error, match=message):
        shared(**arguments)
    assert shared().allowed


@pytest.mark.slow
def test_without_a_grant_to_read_the_policies_the_cluster_evaluates_each_check(cluster, shared):
    cluster.put_policy("all", {"by": "all", "rate": "2/minute"})
    cluster.before = deny_all_but_limits
    assert [shared().allowed for _ in range(3)] == [True, True, False]
    assert len(cluster.limit_requests) == 3


@pytest.mark.slow
@forks_with_threads
def test_a_forked_process_goes_on_by_itself(cluster):
    """Some servers load the application first, and then fork their workers."""
    cluster.put_policy("all", {"by": "all", "rate": "2/minute"})
    with Client(*cluster.endpoints) as kv:
        limiter = Limiter(kv)
        assert limiter.check().allowed
        child = get_context("fork").Process(
            target=lambda: os._exit(10 + sum(limiter.check().allowed for _ in range(2)))
        )
        child.start()
        child.join(20)
    assert child.exitcode == 11


# Concurrent checks.


async def test_checks_of_the_same_time_share_requests(cluster):
    cluster.put_policy("users", {"by": "user", "rate": "5/minute"})
    async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
        verdicts = await asyncio.gather(*(limiter.check(user=f"u{n % 4}") for n in range(64)))
        assert sum(verdict.allowed for verdict in verdicts) == 20
    assert len(cluster.limit_requests) < 5


@pytest.mark.slow
def test_checks_of_threads_share_requests(cluster):
    cluster.put_policy("users", {"by": "user", "rate": "5/minute"})
    passed = []
    with Client(*cluster.endpoints) as kv:
        limiter = Limiter(kv)
        limiter.check(user="first")
        cluster.seen.clear()
        held = threading.Event()
        cluster.before = lambda seen: held.wait(5) and None
        threads = [
            threading.Thread(target=lambda n=n: passed.append(limiter.check(user=f"u{n % 4}").allowed))
            for n in range(32)
        ]
        for thread in threads:
            thread.start()
        held.set()
        for thread in threads:
            thread.join()
    assert sum(passed) == 20
    assert len(cluster.limit_requests) < 32


async def test_a_request_has_room_for_so_many_checks(cluster):
    def combiner(calls, on_outcome, limit_s, start):
        for number in range(len(calls)):
            on_outcome(number, len(calls))
        yield from ()

    async def sizes(*calls):
        return await asyncio.gather(*(coalescer.combine(combiner, call, 5.0) for call in calls))

    async with AsyncClient(*cluster.endpoints) as kv:
        coalescer = Coalescer(kv._driver)
        assert await sizes(*[b"x"] * 5) == [5] * 5
        assert set(await sizes(*[b"x"] * 2 * OPS_MAX)) == {OPS_MAX}
        assert await sizes(*[bytes(BATCH_BYTES_MAX // 2)] * 5) == [2, 2, 2, 2, 1]
        assert await sizes(b"x", bytes(BATCH_BYTES_MAX), b"x") == [2, 1, 2]


async def test_a_wrong_check_is_no_fault_of_the_others(cluster):
    cluster.put_policy("users", {"by": "user", "rate": "5/minute"})
    async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
        found = await asyncio.gather(
            *(limiter.check(user="ann", cost=cost) for cost in (1, 9, 1)), return_exceptions=True
        )
    assert isinstance(found[1], InvalidArgument)
    assert found[0].allowed
    assert found[2].allowed


# Allowances that are fetched in advance.


@pytest.mark.slow
async def test_frequent_requests_are_paid_for_in_advance(cluster):
    cluster.put_policy("users", {"by": "user", "rate": 1500, "period": "10s", "prefetch": 0.5})
    async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
        advance = share_clock(cluster, limiter)
        admitted = 0
        for _ in range(150):
            advance(0.02)
            admitted += sum([(await limiter.check(user="ann")).allowed for _ in range(10)])
        asked = len(cluster.limit_requests)
    assert admitted == 1500
    assert asked < 700, "only those of the first second are asked for one by one"
    assert charged(cluster) >= admitted


async def test_the_next_allowance_is_there_before_the_last_one_ends(cluster):
    cluster.put_policy("users", {"by": "user", "rate": 10_000, "period": "10s", "prefetch": 0.5})
    async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
        advance = share_clock(cluster, limiter)
        for _ in range(250):
            await limiter.check(user="ann")
            advance(0.005)
        exact = [seen for seen in cluster.limit_requests if seen.target.endswith("check")]
        for _ in range(1000):
            assert (await limiter.check(user="ann")).allowed
            [holding] = limiter._limits.kind_of(("ann", None, None, None, None)).prefetches
            while holding.is_asking:  # the clock stands still
                await asyncio.sleep(0)
            advance(0.005)
    asked = [seen for seen in cluster.limit_requests if seen.target.endswith("check")]
    assert len(asked) == len(exact)


@pytest.mark.slow
async def test_what_is_left_is_given_back(cluster):
    cluster.put_policy("users", {"by": "user", "rate": 1500, "period": "10s", "prefetch": 0.5})
    async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
        advance = share_clock(cluster, limiter)
        admitted = 0
        for count in (50, 10, 0, 1, 0, 1):
            for _ in range(count):
                admitted += (await limiter.check(user="ann")).allowed
            advance(1.0)
    assert admitted == 62
    assert given_back(cluster) > 0
    assert charged(cluster) - given_back(cluster) == admitted


async def test_rare_requests_are_evaluated_exactly(cluster):
    cluster.put_policy("users", {"by": "user", "rate": 1000, "period": "10s", "prefetch": 0.5})
    async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
        for number in range(20):
            await limiter.check(user=f"u{number}")
    assert {seen.target for seen in cluster.limit_requests} == {"/v1/limits/check"}


def test_what_is_remembered_is_bounded():
    table = Recent(100)
    for number in range(1000):
        table.put(number, str(number))
        assert table.get(0) == "0"
        assert len(table) <= 100
    assert table.get(1) is None


# Outages of the cluster.


@pytest.fixture
def outage(monkeypatch, cluster):
    """A function that starts an outage, and ends it on the next call. The limiter's timeouts are short."""
    monkeypatch.setattr(breaker, "ASK_GAP_S", 0.05)
    silence_s = breaker.SILENCE_S

    def drop(seen):
        if seen.target.startswith("/v1/limits"):
            raise Drop

    def toggle():
        begins = cluster.before is None
        cluster.before = drop if begins else None
        monkeypatch.setattr(breaker, "SILENCE_S", 0.02 if begins else silence_s)

    return toggle


@pytest.mark.slow
@pytest.mark.parametrize(
    ("on_outage", "expected"),
    [("open", [True] * 8), ("closed", [False] * 8), ("local", [True] * 5 + [False] * 3)],
)
def test_in_an_outage_a_policy_does_what_it_says(cluster, shared, outage, on_outage, expected):
    cluster.put_policy("all", {"by": "all", "rate": "5/minute", "on_outage": on_outage})
    shared(cost=5)
    outage()
    verdicts = [shared() for _ in range(8)]
    assert [verdict.allowed for verdict in verdicts] == expected
    assert {verdict.status for verdict in verdicts if not verdict.allowed} <= {
        503 if on_outage == "closed" else 429
    }
    asked = len(cluster.limit_requests)
    assert asked < 60, "an outage is not asked all the time"


@pytest.mark.slow
def test_what_passed_in_an_outage_counts_for_a_period_after_it(cluster, shared, outage):
    cluster.put_policy("users", {"by": "user", "rate": "5/minute"})
    shared(user="ann")
    outage()
    assert [shared(user="ann").allowed for _ in range(6)] == [True] * 5 + [False]
    outage()
    names = (f"u{number}" for number in range(1 << 30))
    until(lambda: shared(user=next(names)) and charged(cluster) > 1)
    before = charged(cluster)
    assert not any(shared(user="ann").allowed for _ in range(3))
    assert charged(cluster) == before, "the cluster was charged for what this process refused"


@pytest.mark.slow
def test_in_an_outage_a_refused_request_is_charged_to_no_other_policy(cluster, shared, outage):
    cluster.put_policy("posts", {"by": "user", "rate": "2/hour", "endpoints": ["POST /*"]})
    cluster.put_policy("daily", {"by": "user", "rate": "5/day"})
    shared(user="warm-up")
    outage()
    verdicts = [shared(user="ann", endpoint="POST /x") for _ in range(20)]
    assert sum(verdict.allowed for verdict in verdicts) == 2
    assert verdicts[-1].problem()["violated-policies"] == ["posts"]
    assert [shared(user="ann", endpoint="GET /x").allowed for _ in range(4)] == [True, True, True, False]


def test_a_second_event_loop_is_no_outage(cluster):
    cluster.put_policy("all", {"by": "all", "rate": "1/minute"})
    limiter = AsyncLimiter(AsyncClient(*cluster.endpoints))
    assert asyncio.run(limiter.check()).allowed
    with pytest.raises(RuntimeError, match="belongs to the event loop of its first call"):
        asyncio.run(limiter.check())


@pytest.mark.slow
def test_when_the_policies_can_be_followed_no_more_the_cluster_evaluates(cluster, shared):
    shared()
    cluster.before = deny_all_but_limits
    cluster.cuts_watch = lambda _: True
    cluster.put_policy("users", {"by": "user", "rate": "1/minute"})
    cluster.put_policy("all", {"by": "all", "rate": "1/minute"})
    until(lambda: not shared().allowed)


@pytest.mark.slow
async def test_what_passed_in_an_outage_counts_for_allowances_too(cluster, outage):
    cluster.put_policy("all", {"by": "all", "rate": 100, "period": "hour", "prefetch": 1})
    async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
        advance = share_clock(cluster, limiter)
        await limiter.check()
        outage()
        assert sum([(await limiter.check()).allowed for _ in range(90)]) == 90
        outage()
        await asyncio.sleep(0.1)
        admitted = 0
        for _ in range(5):
            advance(0.6)
            admitted += sum([(await limiter.check()).allowed for _ in range(30)])
    assert admitted == 10


@pytest.mark.slow
def test_never_reaching_the_cluster_is_reported(cluster, shared):
    cluster.before = lambda seen: problem(503, "unavailable")
    with pytest.raises(Unavailable, match="the policies are not known"):
        shared(timeout=0.1)


def test_each_kind_takes_its_own_client():
    with pytest.raises(TypeError, match='expected a limit like "100/minute" or a Client, not int'):
        Limiter(7)
    with pytest.raises(TypeError, match="expected an AsyncClient, not Client"), Client("127.0.0.1:1") as kv:
        AsyncLimiter(kv)


def test_a_verdict_of_the_cluster_is_true_only_if_it_allows_in_any_case_of_the_path(cluster, shared):
    cluster.put_policy("logins", {"by": "user", "rate": "2/day", "endpoints": ["POST /login"]})
    verdicts = [shared(user="eve", endpoint=f"POST /{each}") for each in ("login", "Login", "LOGIN")]
    assert [*map(bool, verdicts)] == [True, True, False]
