"""Input waits for its turn on real sockets. The slices run only when the test says so, and have one step."""

import asyncio
import socket
from contextlib import asynccontextmanager
from copy import copy

import pytest

from kvstore.base.runtime import turns
from kvstore.base.runtime.aio import run_on_best_loop
from kvstore.base.runtime.sliced_input import (
    FEW_CONNECTIONS,
    HELD_BYTES,
    SETTLED_READS,
    SlicedInput,
    SlicedTransport,
)
from tests.support.fake_runtime import FakeRuntime

pytestmark = pytest.mark.parametrize("run", [asyncio.run, run_on_best_loop])


@pytest.fixture(autouse=True)
def _tiny_slices(monkeypatch):
    monkeypatch.setattr(turns.Backlog, "slice_s", 0)


class Caller(asyncio.Protocol):
    def __init__(self, shared, log):
        self.shared, self.log, self.waited_s = shared, log, None
        self.transport = SlicedTransport(self, shared)
        self.near, self.far = socket.socketpair()

    def data_received(self, data):
        self.log.append(data)
        self.waited_s = self.shared.waited_s

    def eof_received(self):
        self.log.append(b"<end>")

    async def send(self, content):
        """Returns when the server has read some of it."""
        count = self.transport._read_count
        self.far.sendall(content)
        while self.transport._read_count == count:
            await asyncio.sleep(0)


@asynccontextmanager
async def crowd(count):
    """The first caller has used up the slice."""
    runtime, log = FakeRuntime(), []
    shared = SlicedInput(runtime)
    callers = [Caller(shared, log) for _ in range(count)]
    async with asyncio.timeout(60):
        for each in callers:
            await asyncio.get_running_loop().connect_accepted_socket(lambda at=each: at.transport, each.near)
        await callers[0].send(b"first")
        assert log.pop() == b"first"
        yield runtime, callers, log
    for each in callers:
        each.transport.close()
        each.far.close()
    await asyncio.sleep(0)


def test_an_older_connection_does_not_wait_behind_the_first_requests_of_a_crowd(run):
    async def scene():
        async with crowd(5) as (runtime, (old, *new), log):
            for each in new:
                await each.send(b"hello")
            await old.send(b"renew")
            assert log == []
            runtime.time += 2
            runtime.run()
            assert (log, old.waited_s) == ([b"hello", b"renew", b"hello", b"hello", b"hello"], 2)

    run(scene())


def test_short_input_does_not_wait_behind_the_long_input_of_a_crowd(run):
    async def scene():
        async with crowd(5) as (runtime, (first, *writers, reader), log):
            for sent in (bytes(2 * HELD_BYTES), b"its end"):
                for each in writers:
                    await each.send(sent)
                await reader.send(b"get")
                runtime.run()
                assert log == [sent, b"get", sent, sent]
                await first.send(b"uses up the slice")
                log.clear()

    run(scene())


@pytest.mark.parametrize(("count", "has_left"), [(FEW_CONNECTIONS, True), (FEW_CONNECTIONS + 1, False)])
def test_only_a_few_settled_connections_leave_the_slices(run, count, has_left):
    async def scene():
        async with crowd(1) as (runtime, [caller], log):
            caller.shared.connection_count = lambda: count
            for _ in range(SETTLED_READS - 1):
                runtime.run()
                await caller.send(b"a")
            runtime.run()
            caller.far.sendall(b"last")
            while b"last" not in log:
                await asyncio.sleep(0)
            assert (caller.transport._read_count == SETTLED_READS) == has_left
            successor = copy(caller)
            successor.log = heard = []
            caller.transport.set_protocol(successor)
            caller.far.sendall(b"next")
            while not heard and b"next" not in log:
                runtime.run()
                await asyncio.sleep(0)
            assert heard == [b"next"]

    run(scene())


def test_little_is_held_and_the_rest_and_the_end_follow_in_order(run):
    async def scene():
        async with crowd(1) as (runtime, [caller], log):
            await caller.send(content := bytes(range(250)) * 30)
            caller.far.close()
            for _ in range(5):
                await asyncio.sleep(0)
            assert (log, len(caller.transport._held)) == ([], HELD_BYTES)
            while b"<end>" not in log:
                runtime.run()
                await asyncio.sleep(0)
            assert log == [content, b"<end>"]

    run(scene())


def test_held_input_waits_while_its_protocol_pauses_and_goes_with_its_connection(run):
    async def scene():
        async with crowd(2) as (runtime, (paused, dropped), log):
            await paused.send(b"later")
            await dropped.send(b"never")
            paused.transport.pause_reading()
            dropped.transport.abort()
            runtime.run()
            assert log == []
            paused.transport.resume_reading()
            runtime.run()
            assert log == [b"later"]

    run(scene())
