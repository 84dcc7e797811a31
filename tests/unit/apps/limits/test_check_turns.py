"""How a burst of checks takes turns, in virtual time."""

import asyncio
from functools import partial

import pytest

from kvstore.apps.breaker import ELECTION_S, SILENCE_S, CircuitBreaker
from kvstore.apps.limits.asking import ask
from kvstore.apps.limits.check_coalescer import FULL_REQUESTS_MAX, CheckCoalescer
from kvstore.client import AsyncClient
from kvstore.client.coalesce import OPS_MAX
from kvstore.client.transport.exchange import Failure, Fault
from tests.support.virtual_client import VirtualLoop
from tests.unit.apps.test_breaker import NO_LEADER, reply

ALLOWED = {"allowed": True}
REQUESTS = 4 * FULL_REQUESTS_MAX


def burst(answer, *, turn_s=0.0):
    """Return when each check was allowed, and when all had ended. The node takes 0.4 s for its `answer`, or
    is silent without one. `turn_s` is the program's own work in each turn of the loop."""

    async def exchange(send, clock):
        ended = asyncio.Event()
        is_answered = answer is not None and send.timeout_s > 0.4
        clock.call_at(clock.time() + (0.4 if is_answered else send.timeout_s), ended.set)
        await ended.wait()
        return answer if is_answered else Failure(Fault.TIMED_OUT, "")

    async def main():
        loop, breaker, allowed_at = asyncio.get_running_loop(), CircuitBreaker(), []

        def work():
            loop.jump(turn_s)
            loop.call_soon(work)

        if turn_s:
            work()
        async with AsyncClient("127.0.0.1:1") as kv:
            kv._driver.connections.exchange = exchange
            coalescer, send = CheckCoalescer(kv._driver, breaker), partial(ask, kv._driver.core, breaker)
            checks = [coalescer.combine(send, b"\x80", ELECTION_S) for _ in range(REQUESTS * OPS_MAX)]
            for each in checks:
                each.add_done_callback(lambda done: done.exception() or allowed_at.append(loop.time()))
            await asyncio.wait(checks)
            assert breaker.may_ask(loop.time()) == bool(allowed_at)
            return allowed_at, loop.time()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())


def test_timeouts_begin_when_a_request_is_sent():
    allowed_at, ended_at = burst(reply(200, {"results": [ALLOWED] * OPS_MAX}))
    assert (len(allowed_at), ended_at) == (REQUESTS * OPS_MAX, pytest.approx(1.6, abs=0.05))


@pytest.mark.parametrize(
    ("answer", "turn_s", "took_s"),
    [(None, 0, SILENCE_S), (None, 0.005, SILENCE_S), (NO_LEADER, 0, ELECTION_S)],
)
def test_an_outage_ends_the_waiting_checks_with_the_first(answer, turn_s, took_s):
    assert burst(answer, turn_s=turn_s) == ([], pytest.approx(took_s, abs=0.11))


def test_a_shard_without_a_leader_delays_the_checks_of_others_by_one_turn():
    failed = {"status": 503, "code": "no-leader", "detail": ""}
    allowed_at, _ = burst(reply(200, {"results": [failed] + [ALLOWED] * (OPS_MAX - 1)}))
    assert (len(allowed_at), max(allowed_at)) == (REQUESTS * (OPS_MAX - 1), pytest.approx(0.8, abs=0.05))
