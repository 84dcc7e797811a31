"""Large bodies are read only when the node's budget has room for them."""

from random import Random

import pytest

from kvstore.base.budget import ARRIVAL_S, Budget
from kvstore.base.http.messages import Response
from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.base.runtime.sliced_input import SlicedInput
from kvstore.errors import Overloaded
from tests.support.api_node import StubRuntime
from tests.support.http_socket import Wire, bodies_of, get, post_of, status_of

SIZE = 100_000
CHUNKED = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"


class Port:
    """Has room to run one body, and for two more to wait. The test answers the `requests`."""

    def __init__(self, **limits):
        self.runtime, self.requests = StubRuntime(), []
        self.budget = Budget(self.runtime, 4 * SIZE)
        limits = HttpLimits(body_bytes_max=SIZE, **limits)
        self.server = HttpServer(self.requests.append, limits, budget=self.budget)

    def connect(self, sent=None):
        wire = Wire(server=self.server)
        wire.send(sent or post_of(SIZE) + b"x")
        return wire

    def answer(self):
        request = self.requests.pop(0)
        request.respond(Response(200, b"", request.body))
        self.runtime.turn()


async def test_bodies_start_in_order_as_others_are_answered_and_only_started_ones_can_time_out():
    port = Port()
    wires = [port.connect() for _ in range(3)]
    for number, wire in enumerate(wires):
        assert [each.is_reading_paused for each in wires] == [False] * (number + 1) + [True] * (2 - number)
        assert list(port.server.slow) == [wire.connection]
        wire.send(bytes(SIZE - 1))
        assert port.requests[0].waited_s == pytest.approx(number / 2)
        port.runtime.run(0.5)
        port.answer()
    assert port.budget.used_bytes == 0


async def test_a_body_that_waits_in_vain_gets_429_and_its_connection_goes_on():
    port = Port()
    port.connect(post_of(SIZE) + bytes(SIZE))
    wire = port.connect(post_of(SIZE)[:-2] + b"KV-Timeout: 400ms\r\n\r\nx")
    port.runtime.run(0.39)
    assert not wire.is_reading_paused
    assert status_of(wire.send(bytes(SIZE - 1), get())) == 429
    assert b"requests_bytes_max" in wire.answers
    assert [each.method for each in port.requests] == ["POST", "GET"]


async def test_a_body_that_its_head_has_refused_takes_no_memory():
    port = Port()
    port.server.refuse_unread = lambda *_: Overloaded("a busy shard")
    wire = port.connect(post_of(SIZE) + bytes(SIZE - 1))
    assert (port.budget.used_bytes, wire.connection._reader.body.taken_bytes) == (0, 0)
    assert b"a busy shard" in wire.send(b"x" + get())
    assert [each.method for each in port.requests] == ["GET"]


async def test_a_bundle_of_small_requests_passes_other_bodies():
    port = Port()
    port.server.bundle_paths = frozenset({"/bundle"})
    _, waiting = port.connect(), port.connect()
    port.connect(b"POST /bundle HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % SIZE + bytes(SIZE))
    assert (waiting.is_reading_paused, port.requests[0].target) == (True, "/bundle")


async def test_a_small_body_needs_no_room():
    port = Port()
    port.budget.charge("others", port.budget.bytes_max)
    wire = port.connect(post_of(5))
    assert not wire.is_reading_paused
    wire.send(b"short")
    assert port.requests[0].body == b"short"


async def test_a_body_behind_a_long_poll_loses_its_room_and_is_still_served():
    port = Port()
    wire = port.connect(get() + post_of(SIZE) + bytes(SIZE))
    port.connect()
    port.runtime.run(ARRIVAL_S + 0.2)
    assert port.budget.stalled_count == 1
    port.answer()
    port.answer()
    assert bodies_of(wire.answers) == [b"", bytes(SIZE)]


async def test_a_request_whose_caller_has_gone_counts_until_its_timeout():
    port = Port()
    port.connect(post_of(SIZE) + bytes(SIZE)).connection.connection_lost(None)
    assert port.budget.used_bytes == SIZE
    port.runtime.run(port.server.limits.request_s)
    assert port.budget.used_bytes == 0


@pytest.mark.parametrize("is_full", [False, True])
async def test_after_buffered_input_has_ended_the_body_only_a_full_pipeline_stays_paused(is_full):
    port = Port(pipeline_max=2)
    _, wire = port.connect(), port.connect()
    wire.send(bytes(SIZE - 1) + get() * (3 if is_full else 0))
    port.runtime.run(ARRIVAL_S + 0.2)
    assert (wire.is_reading_paused, wire.connection.is_slow) == (is_full, False)


@pytest.mark.parametrize("seed", range(8))
async def test_pipelined_bodies_arrive_whole_or_are_refused_and_no_ending_leaks(seed):
    dice, port, unsent, bodies = Random(seed), Port(), {}, {}
    for _ in range(10):
        wire = Wire(server=port.server)
        bodies[wire] = [dice.randbytes(dice.choice((9, 10_000, SIZE // 2))).hex().encode() for _ in range(3)]
        unsent[wire] = b"".join(
            dice.choice((post_of(len(body)) + body, CHUNKED + b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)))
            for body in bodies[wire]
        )
    for step in range(3000):
        wire, count = dice.choice(list(unsent)), dice.randint(1, SIZE)
        if step in (15, 30):
            wire.connection.connection_lost(None) if step == 15 else wire.connection.expire()
            del unsent[wire]
        elif unsent[wire] and not wire.is_reading_paused:
            wire.send(unsent[wire][:count])
            unsent[wire] = unsent[wire][count:]
        if port.requests and dice.random() < 0.3:
            port.answer()
        port.runtime.run(0.01)
    for wire in unsent:
        for answer, body in zip(bodies_of(wire.answers), bodies[wire], strict=True):
            assert answer == body or (len(body) > 18 and b"requests_bytes_max" in answer)
    assert (port.budget.used_bytes, port.budget.waiting_count) == (0, 0)


@pytest.mark.parametrize("error", [None, ConnectionResetError()], ids=["closed", "reset"])
async def test_only_a_reset_means_that_the_caller_has_left(error):
    port = Port()
    wire = port.connect(post_of(1) + b"x")
    wire.connection.eof_received()
    assert not port.requests[0].has_left
    wire.connection.connection_lost(error)
    assert port.requests[0].has_left == bool(error)


@pytest.mark.parametrize("size", [1, SIZE])
async def test_the_wait_for_a_slice_of_input_counts_against_the_timeout(size):
    port = Port()
    port.server.input = SlicedInput(port.runtime)
    port.server.input.waited_s = 0.5
    port.connect(post_of(size) + bytes(size))
    assert port.requests[0].waited_s == 0.5
