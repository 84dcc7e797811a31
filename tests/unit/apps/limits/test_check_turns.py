"""How a burst of checks takes turns, in virtual time."""

import asyncio
import random
import socket
from collections import Counter
from functools import partial

import pytest

from kvstore.apps.breaker import ELECTION_S, SILENCE_S, CircuitBreaker
from kvstore.apps.limits.asking import ask
from kvstore.apps.limits.check_coalescer import WINDOW_MIN, CheckCoalescer
from kvstore.client import AsyncClient
from kvstore.client.aio.listening import STEP_S
from kvstore.client.coalesce import OPS_MAX
from kvstore.client.transport.exchange import Failure, Fault
from kvstore.errors import Unavailable
from tests.support.limit_replies import NO_LEADER, reply
from tests.support.virtual_client import VirtualLoop

ALLOWED = {"allowed": True}
FAILED = {"status": 503, "code": "no-leader", "detail": ""}
ALL_ALLOWED = reply(200, {"results": [ALLOWED] * OPS_MAX})
ONE_FAILED = reply(200, {"results": [FAILED] + [ALLOWED] * (OPS_MAX - 1)})
REQUESTS = 4 * WINDOW_MIN


def burst(
    answer,
    *,
    turn_s=0.0,
    answer_s=lambda send: 0.4,
    earlier_s=None,
    is_starting=False,
    timeout_s=None,
    count=REQUESTS,
):
    """Return when each check was allowed, and when all had ended. The node is silent without an `answer`.
    `turn_s` is the program's own work in each turn of the loop. A check before the burst took `earlier_s`."""
    earlier = [(earlier_s, reply(200, {"results": [ALLOWED]}))] if earlier_s else []

    async def exchange(send, clock):
        ended = asyncio.Event()
        took_s, response = earlier.pop() if earlier else (answer_s(send), answer)
        response = response(send) if callable(response) else response
        is_answered = response is not None and send.timeout_s > took_s
        clock.call_at(clock.time() + (took_s if is_answered else send.timeout_s), ended.set)
        await ended.wait()
        return response if is_answered else Failure(Fault.TIMED_OUT, "")

    async def main():
        loop, breaker, allowed_at = asyncio.get_running_loop(), CircuitBreaker(is_starting=is_starting), []

        def work():
            loop.jump(turn_s)
            loop.call_soon(work)

        if turn_s:
            work()
        async with AsyncClient("127.0.0.1:1") as kv:
            kv._driver.connections.exchange = exchange
            coalescer, send = CheckCoalescer(kv._driver, breaker), partial(ask, kv._driver.core, breaker)
            if earlier:
                await coalescer.combine(send, b"\x80", ELECTION_S)
            checks = [coalescer.combine(send, b"\x80", ELECTION_S) for _ in range(count * OPS_MAX)]
            if timeout_s:
                checks = [asyncio.create_task(coalescer.within(each, timeout_s)) for each in checks]
            for each in checks:
                each.add_done_callback(lambda done: done.exception() or allowed_at.append(loop.time()))
            await asyncio.wait(checks)
            assert timeout_s or breaker.may_ask(loop.time()) == bool(allowed_at)
            return allowed_at, loop.time()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())


def test_timeouts_begin_when_a_request_is_sent():
    allowed_at, ended_at = burst(ALL_ALLOWED)
    assert (len(allowed_at), ended_at) == (REQUESTS * OPS_MAX, pytest.approx(1.6, abs=0.05))


@pytest.mark.parametrize(
    ("answer", "turn_s", "took_s"),
    [(None, 0, SILENCE_S), (None, 0.005, SILENCE_S), (NO_LEADER, 0, ELECTION_S)],
)
def test_an_outage_ends_the_waiting_checks_with_the_first(answer, turn_s, took_s):
    assert burst(answer, turn_s=turn_s) == ([], pytest.approx(took_s, abs=0.11))


@pytest.mark.parametrize("jitter", [0.99, 0.01], ids=["paused", "retried at once"])
def test_a_shard_without_a_leader_neither_delays_a_burst_nor_ends_its_turns(monkeypatch, jitter):
    monkeypatch.setattr(random, "random", lambda: jitter)
    ends_at = []

    def answer_s(send):
        """The node is too slow for more than the window."""
        now = asyncio.get_running_loop().time()
        assert sum(each > now + 0.01 for each in ends_at) < WINDOW_MIN
        ends_at.append(now + 0.4)
        return 0.4

    allowed_at, _ = burst(ONE_FAILED, answer_s=answer_s)
    assert (len(allowed_at), max(allowed_at)) == (REQUESTS * (OPS_MAX - 1), pytest.approx(1.6, abs=0.05))


def test_retries_that_wait_behind_a_long_burst_still_get_their_verdicts():
    refusals = iter([ONE_FAILED] * WINDOW_MIN)
    allowed_at, ended_at = burst(lambda send: next(refusals, ALL_ALLOWED), count=3 * REQUESTS)
    assert len(allowed_at) == 3 * REQUESTS * OPS_MAX
    assert ended_at > ELECTION_S + SILENCE_S


def test_a_long_burst_ends_with_its_first_requests_if_no_shard_has_a_leader():
    allowed_at, ended_at = burst(reply(200, {"results": [FAILED] * OPS_MAX}), count=3 * REQUESTS)
    assert not allowed_at
    assert ended_at < 2 * ELECTION_S


def test_a_burst_still_takes_turns_after_a_short_election(monkeypatch):
    monkeypatch.setattr(random, "random", lambda: 0.99)
    refusals = iter([reply(200, {"results": [FAILED] * OPS_MAX})] * WINDOW_MIN)
    # Each retry's pause begins before `SILENCE_S`, and ends after it.
    allowed_at, _ = burst(lambda send: next(refusals, ALL_ALLOWED), answer_s=lambda send: SILENCE_S - 0.005)
    turns = Counter(round(at / SILENCE_S) for at in allowed_at)
    assert [*turns.values()] == [WINDOW_MIN * OPS_MAX] * (REQUESTS // WINDOW_MIN)


@pytest.mark.parametrize(
    ("earlier_s", "answer_s", "rounds"),
    [(0.2, 0.2, 3), (0.002, 0.1, 4), (None, 0.2, 4), (None, 0.1, 3)],
    ids=["far", "slow", "far or slow", "quick enough"],
)
def test_more_requests_are_in_flight_only_if_that_makes_no_answer_late(earlier_s, answer_s, rounds):
    allowed_at, ended_at = burst(ALL_ALLOWED, answer_s=lambda send: answer_s, earlier_s=earlier_s)
    assert len(allowed_at) == REQUESTS * OPS_MAX
    assert ended_at - (earlier_s or 0) == pytest.approx(answer_s * rounds, abs=0.02)


def test_the_wait_for_a_turn_does_not_use_up_a_short_timeout():
    allowed_at, ended_at = burst(ALL_ALLOWED, answer_s=lambda send: 0.2, timeout_s=0.25)
    assert (len(allowed_at), ended_at) == (REQUESTS * OPS_MAX, pytest.approx(0.45, abs=0.02))


def test_a_short_timeout_limits_the_wait_for_a_turn():
    assert burst(None, timeout_s=0.1) == ([], pytest.approx(0.2, abs=0.02))


def test_a_request_that_fails_while_others_are_answered_fails_alone():
    sequences = []

    def answer_s(send):
        sequences.append(send.request.headers["KV-Sequence"])
        return 9 if sequences[-1] == sequences[0] else 0.45

    assert len(burst(ALL_ALLOWED, answer_s=answer_s)[0]) == (REQUESTS - 1) * OPS_MAX


def test_a_new_limiter_repeats_a_lost_request_once_another_is_answered():
    lost = iter([9])
    allowed_at, _ = burst(ALL_ALLOWED, answer_s=lambda send: next(lost, 0.2), is_starting=True)
    assert len(allowed_at) == REQUESTS * OPS_MAX


@pytest.mark.parametrize("answer", [None, NO_LEADER])
def test_a_new_limiter_waits_for_no_election(answer):
    assert burst(answer, is_starting=True) == ([], pytest.approx(SILENCE_S, abs=0.11))


def test_each_long_turn_of_the_loop_counts_towards_an_outage():
    turn_count = burst(None, turn_s=0.1)[1] / 0.1
    assert SILENCE_S / STEP_S < turn_count < 2 * SILENCE_S / STEP_S


def test_a_node_that_has_the_request_gets_no_more_time_from_a_busy_loop():
    async def main(node):
        loop, breaker = asyncio.get_running_loop(), CircuitBreaker()

        def work():
            loop.jump(0.2)
            loop.call_soon(work)

        work()
        async with AsyncClient("{}:{}".format(*node.getsockname())) as kv:
            coalescer, send = CheckCoalescer(kv._driver, breaker), partial(ask, kv._driver.core, breaker)
            check = coalescer.combine(send, b"\x80", ELECTION_S)
            with (await loop.sock_accept(node))[0] as connection:
                await loop.sock_recv(connection, 1)
                sent_at = loop.time()
                with pytest.raises(Unavailable, match="no node has answered"):
                    await check
                return loop.time() - sent_at

    with socket.create_server(("127.0.0.1", 0)) as node, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        node.setblocking(False)
        assert SILENCE_S <= runner.run(main(node)) < SILENCE_S + 5 * 0.2


def test_full_requests_for_a_shard_without_a_leader_do_not_fail_the_checks_behind_them():
    failed, sequences = [{"status": 503, "code": "no-leader", "detail": ""}] * OPS_MAX, []

    def answer(send):
        sequences.append(send.request.headers["KV-Sequence"])
        return reply(200, {"results": failed}) if sequences[-1] in sequences[:WINDOW_MIN] else ALL_ALLOWED

    allowed_at, _ = burst(answer)
    assert len(allowed_at) == (REQUESTS - WINDOW_MIN) * OPS_MAX
    assert max(allowed_at) < ELECTION_S
