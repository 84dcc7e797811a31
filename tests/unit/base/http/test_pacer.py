"""A burst of long bodies is read over several turns of the event loop."""

import asyncio
from random import Random

import pytest

from kvstore.base.http import pacer
from kvstore.base.http.messages import Response
from tests.support.http_socket import Wire, bodies_of, get, post_of, put, serving, status_of

SIZE = 2 * pacer.LONG_BYTES


@pytest.fixture(autouse=True)
def one_body_per_turn(monkeypatch):
    monkeypatch.setattr(pacer, "BYTES_PER_TURN", 1)


def burst(count, **options):
    first = Wire(**options)
    wires = [first, *(Wire(server=first.server) for _ in range(count - 1))]
    for wire in wires:
        wire.send(post_of(SIZE) + b"x")
    return wires


def paused(wires):
    return [wire.is_reading_paused for wire in wires]


async def test_long_bodies_start_in_order_though_none_ends_and_only_started_ones_can_time_out():
    wires = burst(3)
    for started in (1, 2, 3):
        assert paused(wires) == [False] * started + [True] * (3 - started)
        assert list(wires[0].server.slow) == [wire.connection for wire in wires[:started]]
        await asyncio.sleep(0)


async def test_a_short_body_does_not_wait():
    wire = Wire(server=burst(3)[0].server)
    wire.send(post_of(5))
    assert not wire.is_reading_paused
    assert status_of(wire.send(b"short")) == 200


async def test_a_connection_that_is_lost_while_it_waits_leaves_nothing_behind():
    _, lost, last = burst(3)
    lost.connection.connection_lost(None)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert not last.is_reading_paused
    assert lost.connection not in last.server.slow


async def test_paused_bodies_take_less_than_half_of_the_memory_for_partial_requests():
    assert paused(burst(4, buffered_bytes_max=6)) == [False, True, False, False]


@pytest.mark.parametrize("is_full", [False, True])
async def test_after_buffered_input_has_ended_the_body_only_a_full_pipeline_stays_paused(is_full):
    _, wire = burst(2, handle=lambda request: None, pipeline_max=2)
    wire.send(bytes(SIZE - 1) + get() * (3 if is_full else 0))
    await asyncio.sleep(0)
    assert (wire.is_reading_paused, wire.connection.is_slow) == (is_full, False)


async def test_pipelined_bodies_of_many_sockets_arrive_whole():
    pairs = [[dice.randbytes(SIZE + 1), dice.randbytes(SIZE + 2)] for dice in map(Random, range(6))]
    async with serving(lambda request: request.respond(Response(200, b"", request.body))) as running:
        sent = (running.exchange(put(first) + put(second), half_close=True) for first, second in pairs)
        assert [bodies_of(answers) for answers in await asyncio.gather(*sent)] == pairs
