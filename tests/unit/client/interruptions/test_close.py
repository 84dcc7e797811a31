"""A `close` that interrupts a call lets other threads run, although that call holds the client's lock.

`test_every_step.py` leaves to chance what they do then. Here they do the worst, at each step."""

import socket
from contextlib import suppress

import pytest

from kvstore.base.forks import now_s
from kvstore.client import Client, Unavailable
from kvstore.client.blocking.coalesce import Coalescer, _LedGroup, _Waiter
from kvstore.client.blocking.http import Pool, _Connection
from kvstore.client.coalesce import NO_SHARD, CoalescingQueues, QueueKey
from tests.unit.client.interruptions.strikes import Caller, Steps


def another_thread_sends_the_group(kv, steps):
    def combiner(calls, on_outcome, *_):
        sent.extend(calls)
        for number, call in enumerate(calls):
            on_outcome(number, call)
        yield from ()

    def call():
        with suppress(Unavailable):
            results.append(coalescer.combine(combiner, b"own", 1))

    coalescer, other, sent, results = Coalescer(kv._driver), _Waiter(), [], []
    queues = coalescer._queues = CoalescingQueues(kv._driver.core)
    queue, _ = queues.route_keyless(combiner, b"other", 1)
    group = queue.group = _LedGroup(queues, queue.key, now_s())
    group.hold_s = 0
    group.add(b"other", NO_SHARD, 1, other)
    Caller(steps.run, call, lambda: coalescer._send(group, other)).expect()
    assert sent == [other.outcome, *results], steps.where


def another_request_is_answered(kv, steps):
    queues, key = CoalescingQueues(kv._driver.core), QueueKey("node", None, True, True, 1)
    first, second = queues.send(key, {1}, 0), queues.send(key, {2}, 0)
    steps.run(lambda: queues.answered(second, 2, 0), lambda: queues.answered(first, 1, 0))
    assert not (steps.where and queues._queues), steps.where


def the_idle_connections_are_closed(_, steps):
    pool, (near, far) = Pool(), socket.socketpair()
    with near, far:
        pool._recycle("node", _Connection(near))
        taken = steps.run(lambda: pool._take("node"), pool.close)
        assert (taken is None) == (near.fileno() == -1), steps.where


@pytest.mark.parametrize(
    "case", [another_thread_sends_the_group, another_request_is_answered, the_idle_connections_are_closed]
)
def test_an_interrupted_call_goes_on_after(case):
    steps = Steps()
    with Client("127.0.0.1:1") as kv:
        while not steps.passed or steps.where:
            case(kv, steps)
    assert steps.struck_count
