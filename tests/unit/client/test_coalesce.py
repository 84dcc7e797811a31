"""Coalescing of concurrent single calls: both clients on real sockets, then groups and queues alone."""

import asyncio
import re
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from kvstore.client import AsyncClient, Client, Conflict, InvalidArgument, KvError, op
from kvstore.client.aio.coalesce import UNROUTED_MAX
from kvstore.client.blocking.coalesce import Coalescer
from kvstore.client.blocking.http import Pool
from kvstore.client.coalesce import (
    BESIDE_CANCELLED,
    HOLD_S,
    HOLD_S_MAX,
    OPS_MAX,
    CoalescingQueues,
    Group,
    InFlight,
    QueueKey,
    send_part,
)
from kvstore.client.results import IncrResult
from kvstore.client.transport.exchange import Event, Failure, Fault, Reply, Send
from kvstore.errors import OutcomeUnknown, Unavailable
from tests.support.client_script import Script, known_core
from tests.support.live_cluster import Answer, LiveCluster, Seen, problem
from tests.support.virtual_client import VirtualConnections, VirtualLoop


@pytest.fixture
def cluster() -> Iterator[LiveCluster]:
    with LiveCluster(3) as made:
        yield made


type Calls = list[tuple[str, tuple[Any, ...], dict[str, Any]]]


def together(kind: str, cluster: LiveCluster, calls: Calls, timeout: float = 10.0) -> list[Any]:
    """Make the calls (method, arguments, options) concurrently, on one client that has fetched its routes.
    Returns their outcomes."""
    if kind == "blocking":
        with (
            Client(*cluster.endpoints, timeout=timeout) as client,
            ThreadPoolExecutor(len(calls)) as threads,
        ):
            client.get("routes")
            made = [threads.submit(getattr(client, name), *args, **more) for name, args, more in calls]
            return [each.exception() or each.result() for each in made]

    async def run() -> list[Any]:
        async with AsyncClient(*cluster.endpoints, timeout=timeout) as client:
            await client.get("routes")
            made = (getattr(client, name)(*args, **more) for name, args, more in calls)
            return await asyncio.gather(*made, return_exceptions=True)

    return asyncio.run(run())


def hold_first(cluster: LiveCluster, method: str, seconds: float = 0.2) -> None:
    """Delay the first request for a key, so that other calls queue up behind it."""
    first = threading.Event()

    def before(seen: Seen) -> Answer | None:
        if seen.method == method and seen.target.startswith("/v1/kv/one") and not first.is_set():
            first.set()
            time.sleep(seconds)
        return None

    cluster.before = before


PLACE = QueueKey("127.0.0.1:1", None, False, True, 1.0)

BOTH = pytest.mark.parametrize("kind", ["blocking", "asyncio"])


@pytest.mark.slow
@BOTH
def test_calls_to_one_shard_share_requests_and_have_their_own_results(
    kind: str, cluster: LiveCluster
) -> None:
    hold_first(cluster, "POST")
    outcomes = together(kind, cluster, [("incr", ("one",), {})] * 40)
    assert sorted(result.value for result in outcomes) == list(range(1, 41))
    sent = cluster.requests("POST", "/v1/kv/one") + cluster.requests("POST", "/v1/batch")
    assert len(sent) < 15, "one by one would be 40"


@pytest.mark.slow
@BOTH
def test_error_of_one_call_is_not_that_of_others(kind: str, cluster: LiveCluster) -> None:
    hold_first(cluster, "PUT")
    calls: Calls = [("put", ("one", "v"), {})] * 4
    calls += [("put", ("one", "v"), {"if_revision": 999}), ("put", ("one", "v"), {})]
    outcomes = together(kind, cluster, calls)
    assert [isinstance(outcome, Conflict) for outcome in outcomes] == [False] * 4 + [True, False]
    assert outcomes[4].fields["current_revision"] > 0


@pytest.mark.slow
@BOTH
async def test_calls_do_not_wait_for_a_slow_answer(
    kind: str, cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise the queued calls would also be sent when the slow attempt times out.
    for module in ("transport.plan", "coalesce"):
        monkeypatch.setattr(f"kvstore.client.{module}.ATTEMPT_S_MIN", 30.0)
    is_held, is_overtaken = threading.Event(), threading.Event()
    waits: list[bool] = []

    def before(seen: Seen) -> Answer | None:
        if "/kv/one" in seen.target or b"one" in seen.body:
            if is_held.is_set():
                is_overtaken.set()
            else:
                is_held.set()
                waits.append(is_overtaken.wait(20.0))
        return None

    async def call_twice(get: Callable[[str], Awaitable[object]]) -> None:
        await get("routes")
        first = asyncio.ensure_future(get("one"))
        assert await asyncio.to_thread(is_held.wait, 20.0)
        await asyncio.gather(first, get("one"))

    cluster.before = before
    if kind == "blocking":
        with Client(*cluster.endpoints, timeout=300.0) as client:
            await call_twice(partial(asyncio.to_thread, client.get))
    else:
        async with AsyncClient(*cluster.endpoints, timeout=300.0) as client:
            await call_twice(client.get)
    assert waits == [True]


@pytest.mark.slow
@BOTH
def test_request_that_is_refused_as_a_whole_is_taken_apart(kind: str, cluster: LiveCluster) -> None:
    hold_first(cluster, "PUT")
    held = cluster.before
    assert held is not None

    def before(seen: Seen) -> Answer | None:
        is_batch = seen.target == "/v1/batch" and b"one" in seen.body
        return problem(400, "invalid-argument") if is_batch else held(seen)

    cluster.before = before
    outcomes = together(kind, cluster, [("put", ("one", str(number)), {}) for number in range(6)])
    assert not [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    assert len(cluster.requests("PUT", "/v1/kv/one")) == 6


@pytest.mark.slow
@BOTH
def test_calls_whose_request_fails_all_fail_with_errors_of_their_own(kind: str, cluster: LiveCluster) -> None:
    def before(seen: Seen) -> Answer | None:
        return problem(503, "no-leader") if "/v1/routes" not in seen.target and "one" in str(seen) else None

    cluster.before = before
    outcomes = together(kind, cluster, [("get", ("one",), {})] * 6, timeout=0.5)
    assert all(isinstance(outcome, KvError) for outcome in outcomes)
    assert len({id(outcome) for outcome in outcomes}) == 6


@pytest.mark.slow
@BOTH
def test_calls_to_different_shards_do_not_wait_for_each_other(kind: str, cluster: LiveCluster) -> None:
    keys = [cluster.key_of_shard(shard) for shard in range(4)]
    together(kind, cluster, [("put", (key, "v"), {}) for key in keys])
    assert len(cluster.requests("PUT")) == 4
    assert cluster.requests("POST", "/v1/batch") == [] or len(cluster.requests("POST", "/v1/batch")) == 1


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    "bad", [("incr", ("one", 2**70), {}), ("put", ("one", "v"), {"lease": "\ud800"})], ids=["number", "text"]
)
def test_an_argument_that_cannot_be_sent_is_refused_before_it_joins_others(
    kind: str, cluster: LiveCluster, bad: Any
) -> None:
    hold_first(cluster, "POST")
    outcomes = together(kind, cluster, [("incr", ("one",), {})] * 5 + [bad])
    assert isinstance(outcomes.pop(), InvalidArgument)
    assert sorted(result.value for result in outcomes) == [1, 2, 3, 4, 5]


@pytest.mark.slow
def test_what_strikes_the_thread_that_sends_for_all_is_not_theirs(
    cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold_first(cluster, "POST")
    strikes, retried, batches = iter([KeyboardInterrupt]), threading.Event(), set()
    exchange, on_error = Pool.exchange, Coalescer._on_error

    def struck(pool: Pool, send: Send) -> Reply | Failure:
        if send.request.target != "/v1/batch":
            return exchange(pool, send)
        if (sequence := send.request.headers["KV-Sequence"]) in batches:
            retried.set()
        batches.add(sequence)
        outcome = exchange(pool, send)
        for strike in strikes:
            raise strike
        return outcome

    def leave_after_the_retry(*arguments: Any) -> None:
        """A batch is not sent again once a caller has left it. The others' outcomes would be unknown."""
        retried.wait()
        on_error(*arguments)

    monkeypatch.setattr(Pool, "exchange", struck)
    monkeypatch.setattr(Coalescer, "_on_error", leave_after_the_retry)
    outcomes = together("blocking", cluster, [("incr", ("one",), {})] * 8)
    assert sum(isinstance(outcome, KeyboardInterrupt) for outcome in outcomes) == 1
    assert sum(isinstance(outcome, IncrResult) for outcome in outcomes) == 7
    assert cluster.keys[b"one"].value == b"8", "each was applied once"


def test_the_thread_that_signals_interrupt_sends_for_nobody_else(cluster: LiveCluster) -> None:
    hold_first(cluster, "PUT")
    with Client(*cluster.endpoints, timeout=10.0) as client, ThreadPoolExecutor(1) as threads:
        client.get("routes")
        first = threads.submit(client.put, "one", "v")
        while not cluster.requests("PUT"):
            time.sleep(0.001)
        client.put("one", "w")
        first.result()
    assert len(cluster.requests("PUT", "/v1/kv/one")) == 2


def alone_and_together(kind: str, cluster: LiveCluster, *call: Any, **options: Any) -> tuple[Any, Any]:
    """The outcome of a call when it is sent alone, and when it queues behind a call to the same shard."""
    name, *args = call
    [alone] = together(kind, cluster, [(name, tuple(args), options)])
    count = len(cluster.requests("POST", "/v1/batch"))
    while len(cluster.requests("POST", "/v1/batch")) == count:  # Threads may start more than `HOLD_S` apart.
        hold_first(cluster, "GET", 0.05)
        *_, shared = together(kind, cluster, [("get", ("one",), {})] * 3 + [(name, tuple(args), options)])
    return alone, shared


@pytest.mark.slow
@BOTH
def test_a_read_says_the_same_alone_and_with_others(kind: str, cluster: LiveCluster) -> None:
    for options in ({"ttl": 60, "content_type": "text/plain"}, {}):
        with Client(*cluster.endpoints) as client:
            client.put("{one}two", "v", **options)  # type: ignore[arg-type]
        alone, shared = alone_and_together(kind, cluster, "get", "{one}two")
        assert (alone.ttl_s is None) == (shared.ttl_s is None) == (not options)
        assert (alone, alone.content_type) == (shared, shared.content_type)


async def test_a_cancelled_call_is_not_sent_alone_after_its_shared_request_is_refused() -> None:
    is_cancelled = threading.Event()

    def refuse(seen: Seen) -> Answer | None:
        return problem(429, "overloaded") if seen.target == "/v1/requests" and is_cancelled.wait(20) else None

    with LiveCluster(1) as cluster:
        async with AsyncClient(*cluster.endpoints, timeout=60.0) as client:
            await client.get("routes")
            cluster.before = refuse
            keys = [cluster.key_of_shard(shard) for shard in (0, 1)]
            cancelled, other = (asyncio.create_task(client.put(key, "v")) for key in keys)
            while not cluster.requests("POST", "/v1/requests"):
                await asyncio.sleep(0)
            cancelled.cancel()
            is_cancelled.set()
            await other
        assert [*cluster.keys] == keys[1:]


async def test_a_cancelled_batch_is_not_retried(cluster: LiveCluster) -> None:
    cluster.before = lambda seen: problem(429, "overloaded") if seen.target == "/v1/batch" else None

    def retries() -> list[asyncio.Task[Any]]:
        return [task for task in asyncio.all_tasks() if task.get_name() == "kvstore-background"]

    async def write(client: AsyncClient) -> None:
        async with client.batch() as batch:
            batch.put("one", "old")

    async with AsyncClient(*cluster.endpoints, timeout=60.0) as client:
        writing = asyncio.create_task(write(client))
        while not (begun := retries()):
            await asyncio.sleep(0)
        writing.cancel()
        await asyncio.wait([writing, *begun])
        assert all(task.cancelled() for task in begun)


async def test_a_cancelled_write_in_a_lost_batch_does_not_undo_a_later_write(cluster: LiveCluster) -> None:
    has_arrived, is_overwritten = threading.Event(), threading.Event()

    def lose_first_batch(seen: Seen) -> Answer | None:
        if seen.target != "/v1/batch" or has_arrived.is_set():
            return None
        has_arrived.set()
        is_overwritten.wait(60)
        return problem(504, "outcome-unknown")

    cluster.before = lose_first_batch
    async with AsyncClient(*cluster.endpoints, timeout=60.0) as client:
        await client.get("routes")
        old, other = (asyncio.create_task(client.put(key, "old")) for key in ("{a}1", "{a}2"))
        await asyncio.to_thread(has_arrived.wait, 60)
        old.cancel()
        await client.put("{a}1", "new")
        is_overwritten.set()
        await asyncio.wait([other])
        assert (await client.get("{a}1")).text == "new"
        assert isinstance(other.exception(), OutcomeUnknown)


async def test_cancelled_call_takes_none_with_it(cluster: LiveCluster) -> None:
    is_cancelled = threading.Event()
    cluster.before = lambda seen: (
        None if seen.method == "GET" or is_cancelled.wait(5) else problem(500, "late")
    )
    async with AsyncClient(*cluster.endpoints, timeout=10.0) as client:
        await client.get("routes")
        tasks = [asyncio.create_task(client.incr("one")) for _ in range(6)]
        while not cluster.requests("POST", "/v1/batch"):
            await asyncio.sleep(0)
        tasks[0].cancel()
        tasks[3].cancel()
        await asyncio.sleep(0)
        is_cancelled.set()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert sum(isinstance(outcome, asyncio.CancelledError) for outcome in outcomes) == 2
    assert sum(not isinstance(outcome, BaseException) for outcome in outcomes) == 4


@pytest.mark.slow
def test_calls_that_go_in_a_batch_build_no_request_of_their_own(
    cluster: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    built: list[bytes] = []
    as_call = op.Operation.as_call

    def noted(operation: Any) -> Any:
        built.append(operation.key)
        return as_call(operation)

    monkeypatch.setattr(op.Operation, "as_call", noted)
    outcomes = together("asyncio", cluster, [("incr", ("one",), {})] * 5)
    assert sorted(result.value for result in outcomes) == [1, 2, 3, 4, 5]
    assert built == [b"routes"]


@pytest.mark.slow
async def test_program_of_a_call_or_two_sends_each_alone(cluster: LiveCluster) -> None:
    hold_first(cluster, "PUT")
    async with AsyncClient(*cluster.endpoints, timeout=10.0, direct=False) as client:
        await asyncio.gather(*(client.put("one", "v") for _ in range(5)))
    assert len(cluster.requests("PUT", "/v1/kv/one")) == 5


# A group in isolation.


class Outcome:
    """A waiter that records the outcome of its call."""

    def __init__(self) -> None:
        self.value: Any = None

    def done(self) -> bool:
        return self.value is not None

    def set_result(self, value: Any) -> None:
        assert self.value is None
        self.value = value

    set_exception = set_result


def two_puts() -> tuple[Script, list[Outcome]]:
    return puts(2)


def puts(count: int) -> tuple[Script, list[Outcome]]:
    group, outcomes, core = Group(0.0), [Outcome() for _ in range(count)], known_core()
    for number, outcome in enumerate(outcomes):
        group.add(op.put(f"{{a}}{number}", "v"), 0, 5.0, outcome)
    [part] = group.parts()
    return Script(core, send_part(core, part, 5.0, Event(0.0, 0.5))), outcomes


def test_a_settled_operation_is_answered_while_the_rest_is_tried_again() -> None:
    script, (first, second) = two_puts()
    script.reply(200, results({"status": 201, "revision": 5, "version": 1, "created": True}, refusal(429)))
    assert first.value.revision == 5
    assert not second.done()
    script.wake()
    again = {"status": 201, "revision": 5, "version": 1, "created": True}
    script.reply(200, results(again, {"status": 200, "revision": 6, "version": 2, "created": False}))
    assert script.is_over
    assert second.value.revision == 6


def test_error_of_an_operation_has_the_id_of_its_request() -> None:
    script, outcomes = two_puts()
    content = results(refusal(412, "precondition-failed"), refusal(400, "invalid-argument"))
    script.reply(200, content, **{"kv-request-id": "r-7"})
    assert [type(outcome.value) for outcome in outcomes] == [Conflict, InvalidArgument]
    assert [outcome.value.request_id for outcome in outcomes] == ["r-7", "r-7"]


def test_error_of_an_operation_does_not_name_a_place_that_its_caller_never_saw() -> None:
    script, outcomes = two_puts()
    refused = {"status": 413, "code": "too-large", "detail": "$.ops[1].key has 5000 bytes"}
    script.reply(200, results({"status": 201, "revision": 5, "version": 1, "created": True}, refused))
    assert str(outcomes[1].value) == "the key has 5000 bytes"


def test_a_call_whose_caller_has_gone_is_not_sent() -> None:
    group, waiters = Group(0.0), [Outcome(), Outcome(), Outcome()]
    for shard, waiter in zip((0, 0, 1), waiters, strict=True):
        group.add(op.put("k", "v"), shard, 5.0, waiter)
    for waiter in waiters[1:]:
        waiter.set_exception(asyncio.CancelledError())
    assert [list(part.calls) for part in group.parts()] == [waiters[:1]]


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(("status", "code"), [(429, "overloaded"), (504, "outcome-unknown")])
def test_a_request_whose_callers_have_all_gone_is_not_sent_again(count: int, status: int, code: str) -> None:
    script, outcomes = puts(count)
    for outcome in outcomes:
        outcome.set_exception(asyncio.CancelledError())
    script.problem(status, code)
    while script.is_sleeping:
        script.wake()
    assert script.is_over


def test_a_refused_batch_is_sent_again_without_the_call_whose_caller_has_gone() -> None:
    script, (first, gone, last) = puts(3)
    sequence = script.header["KV-Sequence"]
    script.problem(429, "overloaded")
    gone.set_exception(asyncio.CancelledError())
    while script.is_sleeping:
        script.wake()
    assert re.findall(rb"{a}\d", script.send.request.body) == [b"{a}0", b"{a}2"]
    assert script.header["KV-Sequence"] != sequence
    written = ({"status": 201, "revision": revision, "version": 1, "created": True} for revision in (5, 6))
    script.reply(200, results(*written))
    assert (first.value.revision, last.value.revision) == (5, 6)


def test_a_batch_that_may_have_been_applied_ends_when_one_of_its_callers_has_gone() -> None:
    script, (waiting, gone) = puts(2)
    gone.set_exception(asyncio.CancelledError())
    script.problem(504, "outcome-unknown")
    script.wake()
    assert script.is_over
    assert (type(waiting.value), waiting.value.detail) == (OutcomeUnknown, BESIDE_CANCELLED)


def results(*each: dict[str, Any]) -> dict[str, Any]:
    return {"results": list(each)}


def refusal(status: int, code: str = "overloaded") -> dict[str, Any]:
    return {"status": status, "code": code, "detail": code}


def test_group_is_full_of_many_calls_or_of_large_ones() -> None:
    group = Group(0.0)
    for _ in range(OPS_MAX):
        assert not group.is_full
        group.add(op.put("k", "v"), 0, 5.0, Outcome())
    assert group.is_full
    large = Group(0.0)
    value = b"x" * (600 << 10)
    large.add(op.put("k", value), 0, 5.0, Outcome())
    assert large.is_full


# Queues in isolation.


def sent(queues: CoalescingQueues[Group], *shards: int, now: float) -> InFlight[Group]:
    return queues.send(PLACE, set(shards), now)


def test_a_gathering_caller_may_leave_with_the_first_answer() -> None:
    queues: CoalescingQueues[Group] = CoalescingQueues(known_core())
    shared = sent(queues, 0, 1, now=0.0)
    group = queues.at(PLACE).group = Group(0.0)
    assert queues.answered(shared, 1, 0.001) is group
    assert queues.answered(shared, 0, 0.002) is None


def test_a_shard_that_is_overtaken_gathers_apart_until_it_answers_in_time() -> None:
    core = known_core()
    key_of = {core.routes.shard_of(key): key for key in (b"k%d" % number for number in range(50))}

    def shard_apart(shard: int) -> int | None:
        route = queues.route(op.get(key_of[shard]), 5.0, 0.0)
        assert route is not None
        return route[0].key.shard

    queues: CoalescingQueues[Group] = CoalescingQueues(core)
    first = sent(queues, 0, 1, now=0.0)
    queues.answered(first, 1, 0.001)
    assert shard_apart(0) is None, "it may still be on its way"
    queues.answered(sent(queues, 1, 2, now=0.002), 1, 0.003)
    assert [shard_apart(shard) for shard in range(4)] == [0, None, None, None]
    queues.answered(first, 0, 0.9)
    assert shard_apart(0) == 0, "what comes so late would have made others wait"
    queues.answered(sent(queues, 0, now=1.0), 0, 1.001)
    assert shard_apart(0) is None


def test_calls_gather_for_longer_where_answers_usually_take_long() -> None:
    queues: CoalescingQueues[Group] = CoalescingQueues(known_core())
    assert queues.hold_s == HOLD_S
    for took_s in (0.001, 0.002, 0.9) * 30:
        queues.answered(sent(queues, 0, now=0.0), 0, took_s)
    assert queues.hold_s == HOLD_S, "some that hang are not the rule"
    for _ in range(200):
        queues.answered(sent(queues, 0, now=0.0), 0, 0.04)
    assert 0.07 < queues.hold_s < 0.09
    for _ in range(200):
        queues.answered(sent(queues, 0, now=0.0), 0, 3.0)
    assert queues.hold_s == HOLD_S_MAX


def test_queues_that_nobody_uses_are_forgotten() -> None:
    queues: CoalescingQueues[Group] = CoalescingQueues(known_core())
    shared = sent(queues, 0, 1, now=0.0)
    queue = queues.at(PLACE)
    queues.answered(shared, 0, 0.001)
    assert queues.at(PLACE) is queue
    queues.answered(shared, 1, 0.001)
    assert queues.at(PLACE) is not queue


@pytest.mark.parametrize(("timeout_s", "answer_s"), [(0.75, 0.7), (1.2, 1.19), (5, 4.99)])
def test_a_burst_without_routes_has_its_whole_timeout(monkeypatch, timeout_s, answer_s):
    async def answer(call, limit_s):
        await asyncio.sleep(min(answer_s, limit_s))
        return answer_s < limit_s <= timeout_s

    async def burst():
        async with AsyncClient("127.0.0.1:1", timeout=timeout_s) as kv:
            monkeypatch.setattr(kv._driver, "call_within", answer)
            return await asyncio.gather(*(kv.put(str(each), "v") for each in range(200)))

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert all(runner.run(burst()))


def test_a_burst_that_blocks_the_event_loop_still_waits_for_its_routes(cluster):
    async def burst():
        loop, sends = asyncio.get_running_loop(), []
        async with AsyncClient(*cluster.endpoints, timeout=5) as kv:
            VirtualConnections.of(kv, cluster, lambda: sends.append(None) or 0.01, lambda node, keys: False)

            async def put(number):
                loop.jump(0.002)
                await kv.put(str(number), "v")

            await asyncio.gather(*map(put, range(1000)))
        return len(sends)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(burst()) < 3 * UNROUTED_MAX


def test_a_burst_without_routes_ends_within_its_timeout_if_no_node_accepts_connections():
    async def refuse(send):
        await asyncio.sleep(0.001)
        return Failure(Fault.NOT_SENT, "refused")

    async def burst():
        async with AsyncClient("127.0.0.1:1", timeout=5) as kv:
            kv._driver.connections.exchange = refuse
            puts = (kv.put(str(each), "v") for each in range(2 * UNROUTED_MAX))
            errors = await asyncio.gather(*puts, return_exceptions=True)
            return set(map(type, errors)), asyncio.get_running_loop().time()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(burst()) == ({Unavailable}, pytest.approx(4.9, abs=0.11))


@pytest.mark.parametrize("call_count", [1, 2])
def test_a_timeout_names_the_calls_time_and_not_what_was_left_of_it(call_count: int) -> None:
    waiters = [Future[Any]() for _ in range(call_count)]
    group = Group(0.0)
    for waiter in waiters:
        group.add(op.get("a"), 0, 5.0, waiter)
    [part] = group.parts()
    plan, now = send_part(known_core(), part, 5.0, Event(4.5, 0.5)), 4.5
    with suppress(StopIteration):
        effect = next(plan)
        while True:
            now += effect.timeout_s if isinstance(effect, Send) else effect.seconds
            effect = plan.send(Event(now, 0.5, failure=Failure(Fault.TIMED_OUT, "")))
    assert all(str(waiter.exception(0)).startswith("no answer within 5 s") for waiter in waiters)


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_a_timeout_does_not_name_the_time_of_an_attempt(kind: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"127.0.0.1:{silent.getsockname()[1]}"

        async def get() -> None:
            async with AsyncClient(endpoint, timeout=0.3, direct=False) as client:
                await client.get("a")

        with Client(endpoint, timeout=0.3, direct=False) as client, pytest.raises(Unavailable) as raised:
            client.get("a") if kind == "blocking" else asyncio.run(get())
    assert re.findall(r"[\d.]+ s\b", str(raised.value)) == ["0.3 s"]
