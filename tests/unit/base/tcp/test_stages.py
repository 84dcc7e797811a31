"""Holding input and output until their stage changes nothing that a protocol or its peer can see."""

import asyncio
import socket

import pytest
import uvloop

from kvstore.base.tcp.stages import HELD_BYTES_MAX, StagedTransport, Stages, bypass_stages


class Echo(asyncio.Protocol):
    def __init__(self, peer: socket.socket) -> None:
        self.peer = peer
        self.events: list[object] = []

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if data == b"bug":
            raise ValueError("a bug")
        self.events.append(data)
        self.transport.write(data)

    def eof_received(self):
        self.events.append("end")

    def pause_writing(self):
        self.events.append("full")

    def connection_lost(self, error):
        self.events.append(error)


class Rig:
    """Sockets on a loop that runs only when it is told to. Tests call `data_received` to bring input into the
    state of being held."""

    def __init__(self, loop) -> None:
        self.loop, self.stages, self.echoes, self.errors = loop, Stages(loop), [], []
        loop.set_exception_handler(lambda _, context: self.errors.append(context["exception"]))

    def connect(self) -> Echo:
        own, peer = socket.socketpair()
        peer.setblocking(False)
        self.echoes.append(echo := Echo(peer))
        staged = StagedTransport(echo, self.stages)
        self.loop.run_until_complete(self.loop.connect_accepted_socket(lambda: staged, own))
        return echo

    def turn(self) -> None:
        for _ in range(5):
            self.loop.run_until_complete(asyncio.sleep(0))


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.Loop])
def rig(request):
    yield (made := Rig(request.param()))
    for echo in made.echoes:
        echo.transport.abort()
        echo.peer.close()
    made.turn()
    made.loop.close()
    assert not made.errors


def test_all_input_is_handled_before_any_output_is_sent(rig):
    first, second, unsent = rig.connect(), rig.connect(), []
    second.data_received = lambda _: unsent.append(first.transport.get_write_buffer_size())
    for each in (first, second):
        each.transport.data_received(b"abc")
    assert not first.events
    rig.turn()
    assert (unsent, first.peer.recv(9)) == ([3], b"abc")


def test_a_large_piece_does_not_overtake_a_held_one(rig):
    echo, large = rig.connect(), bytes(HELD_BYTES_MAX + 1)
    echo.transport.write(b"a")
    echo.transport.data_received(b"b")
    echo.transport.data_received(large)
    rig.turn()
    assert echo.peer.recv(2 * len(large)) == b"ab" + large


@pytest.mark.parametrize("ending", ["close", "abort", "write_eof"])
def test_output_is_sent_before_the_end(rig, ending):
    echo, plain = rig.connect(), rig.connect()
    for transport in (echo.transport, plain.transport._socket):
        transport.write(b"last")
        getattr(transport, ending)()
    rig.turn()
    # uvloop 0.19 holds output until the loop's next turn, and an abort drops that even without stages.
    sent = plain.peer.recv(9) if ending == "abort" else b"last"
    assert (echo.peer.recv(9), echo.peer.recv(9)) == (sent, b"")


@pytest.mark.parametrize("ending", ["close", "abort"])
def test_a_protocol_that_has_closed_gets_no_input_and_may_still_call(rig, ending):
    echo = rig.connect()
    echo.transport.data_received(b"late")
    getattr(echo.transport, ending)()
    rig.turn()
    for name in ("pause_reading", "resume_reading", "write_eof"):
        echo.transport.write(b"late")
        getattr(echo.transport, name)()
    rig.turn()
    assert (echo.events, echo.peer.recv(9)) == ([None], b"")


def test_input_comes_before_its_end_and_before_a_reset(rig):
    ended, lost, reset = rig.connect(), rig.connect(), ConnectionResetError()
    for each in (ended, lost):
        each.transport.data_received(b"a")
    assert not ended.transport.eof_received()
    lost.transport.connection_lost(reset)
    assert (ended.events, ended.transport._output, lost.events) == ([b"a", "end"], b"", [b"a", reset])
    rig.turn()
    assert ended.peer.recv(9) == b"a"


def test_held_input_waits_while_reading_is_paused(rig):
    echo = rig.connect()
    echo.transport.data_received(b"a")
    echo.transport.pause_reading()
    echo.peer.send(b"b")
    rig.turn()
    echo.transport.resume_reading()
    assert not echo.events
    rig.turn()
    assert echo.peer.recv(9) == b"ab"


def test_small_writes_within_one_turn_meet_backpressure(rig):
    echo = rig.connect()
    for _ in range(10_000):
        if not echo.events:
            echo.transport.write(bytes(1000))
    assert echo.events == ["full"]
    assert echo.transport.get_write_buffer_size() < 65_536 + 2 * HELD_BYTES_MAX


def test_an_error_ends_only_its_own_connection_and_is_no_clean_close(rig):
    broken, other = rig.connect(), rig.connect()
    broken.transport.data_received(b"bug")
    other.transport.data_received(b"a")
    rig.turn()
    assert (broken.events, broken.peer.recv(9), other.peer.recv(9)) == ([rig.errors.pop()], b"", b"a")


def test_a_bypass_keeps_the_order_and_can_be_undone(rig):
    echo = rig.connect()
    for piece, is_bypassed in ((b"a", False), (b"b", True), (b"c", False)):
        bypass_stages(echo.transport, is_bypassed)
        echo.transport.write(piece)
    assert echo.transport._output == b"c"
    echo.transport.data_received(b"d")
    bypass_stages(echo.transport, True)
    echo.peer.send(b"e")
    rig.turn()
    assert echo.peer.recv(9) == b"abcde"
