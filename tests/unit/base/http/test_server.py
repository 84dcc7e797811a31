"""The server's deadlines, caps and stop, on real sockets."""

import asyncio
import contextlib
import json
import socket
import struct
from typing import Any

import pytest
import uvloop

from kvstore.base.http.messages import Request, Response
from kvstore.base.http.server import HttpServer
from tests.support.http_socket import (
    HOST,
    Wire,
    echo,
    get,
    problem_of,
    put,
    read_answer,
    serving,
    status_of,
    until,
)

# --- deadlines and caps --------------------------------------------------------------------------


async def test_header_that_never_ends_is_answered_408() -> None:
    async with serving(header_s=0.1) as running:
        answer = await running.exchange(b"GET / HTTP/1.1\r\nHost:")
        assert status_of(answer) == 408
        assert problem_of(answer)["code"] == "request-timeout"


async def test_header_sent_a_byte_at_a_time_does_not_gain_time() -> None:
    async with serving(header_s=0.15) as running:
        reader, writer = await running.connect()
        writer.write(b"GET / HTTP/1.1\r\nA: ")

        async def dribble() -> None:
            with contextlib.suppress(ConnectionError):
                while True:
                    writer.write(b"b")
                    await writer.drain()
                    await asyncio.sleep(0.01)

        task = asyncio.get_running_loop().create_task(dribble())
        assert (await read_answer(reader))[0] == 408
        task.cancel()
        writer.close()


async def test_connection_that_says_nothing_is_closed_without_a_word() -> None:
    async with serving(header_s=0.05) as running:
        assert await running.exchange(b"") == b""


async def test_body_that_never_ends_is_answered_408() -> None:
    async with serving(body_s=0.1) as running:
        answer = await running.exchange(b"PUT / HTTP/1.1\r\n" + HOST + b"Content-Length: 100\r\n\r\nabc")
        assert status_of(answer) == 408
        assert "body" in str(problem_of(answer)["detail"])


async def test_idle_connection_is_closed_after_its_time_and_not_before() -> None:
    async with serving(idle_s=0.15) as running:
        reader, writer = await running.connect()
        for _ in range(4):
            writer.write(get())
            assert (await read_answer(reader))[0] == 200
            await asyncio.sleep(0.06)
        async with asyncio.timeout(30):
            assert await reader.read() == b""
        writer.close()


async def test_request_in_progress_has_no_deadline_of_the_server() -> None:
    waiting: list[Request] = []
    async with serving(waiting.append, header_s=0.05, body_s=0.05, idle_s=0.05) as running:
        reader, writer = await running.connect()
        writer.write(put(b"x"))
        await asyncio.sleep(0.2)
        waiting[0].respond(Response(200, b"", b"slow but sure"))
        assert (await read_answer(reader))[2] == b"slow but sure"
        writer.close()


async def test_peer_that_does_not_read_is_dropped() -> None:
    def large(request: Request) -> None:
        request.respond(Response(200, b"", b"x" * 8_000_000))

    async with serving(large, write_s=0.1) as running:
        plain = socket.create_connection(("127.0.0.1", running.port))
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        plain.sendall(get() * 5)
        await until(lambda: running.server.dropped > 0)
        plain.close()


async def test_answers_that_nobody_reads_are_bounded_together() -> None:
    def large(request: Request) -> None:
        request.respond(Response(200, b"", b"x" * 8_000_000))

    async with serving(large, unread_bytes_max=10_000_000) as running:
        readers = []
        for _ in range(4):
            plain = socket.create_connection(("127.0.0.1", running.port))
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            plain.sendall(get())
            readers.append(plain)
        await until(lambda: running.server.dropped >= 2)
        await asyncio.sleep(0.05)
        assert running.server.connection_count >= 1
        for plain in readers:
            plain.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "half", [b"GET / HTTP/1.1\r\nHost:", b"PUT / HTTP/1.1\r\n" + HOST + b"Content-Length: 50\r\n\r\nx", b""]
)
async def test_500_connections_that_keep_us_waiting_keep_nobody_else_from_being_served(half: bytes) -> None:
    async with serving(connections_max=300, connections_per_address_max=300) as running:
        slow = [await running.connect() for _ in range(250)]
        for _, writer in slow:
            writer.write(half)
        for _ in range(10):
            for _ in range(25):
                connection = await running.connect()
                connection[1].write(half)
                slow.append(connection)
            reader, writer = await running.connect()
            writer.write(put(b"me"))
            assert (await read_answer(reader))[0] == 200
            writer.close()
        assert running.server.connection_count <= 300
        assert running.server.dropped >= 200
        for _, writer in slow:
            writer.close()


async def test_busy_connections_are_never_dropped_for_a_newcomer() -> None:
    waiting: list[Request] = []
    async with serving(waiting.append, connections_max=3) as running:
        busy = [await running.connect() for _ in range(3)]
        for _, writer in busy:
            writer.write(get())
        await until(lambda: len(waiting) >= 3)
        reader, newcomer = await running.connect()
        status, headers, body = await read_answer(reader)
        assert (status, json.loads(body)["code"]) == (503, "unavailable")
        assert int(headers["retry-after"]) >= 1
        for request in waiting:
            request.respond(Response(200))
        for busy_reader, writer in busy:
            assert (await read_answer(busy_reader))[0] == 200
            writer.close()
        newcomer.close()


@pytest.mark.parametrize(("method", "status"), [(b"GET", 200), (b"DELETE", 503)])
async def test_only_a_read_makes_room_once_its_peer_has_closed(
    method: bytes, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.base.tcp.eviction.NEWCOMER_S", 0)
    has_closed = asyncio.Event()

    def handle(request: Request) -> None:
        request.on_end_of_input = has_closed.set
        if has_closed.is_set():
            request.respond(Response(200))

    async with serving(handle, connections_max=1) as running:
        _, writer = await running.connect()
        writer.write(get().replace(b"GET", method))
        writer.close()
        await has_closed.wait()
        reader, newcomer = await running.connect()
        newcomer.write(get())
        assert (await read_answer(reader))[0] == status
        newcomer.close()


async def test_idle_connection_makes_room_for_a_newcomer() -> None:
    async with serving(connections_max=1) as running:
        reader, writer = await running.connect()
        writer.write(get())
        assert (await read_answer(reader))[0] == 200
        second_reader, second = await running.connect()
        second.write(get())
        assert (await read_answer(second_reader))[0] == 200
        assert await reader.read() == b""
        writer.close()
        second.close()


async def test_partial_bodies_together_are_bounded() -> None:
    async with serving(buffered_bytes_max=100_000) as running:
        slow = [await running.connect() for _ in range(4)]
        for _, writer in slow:
            writer.write(b"PUT / HTTP/1.1\r\n" + HOST + b"Content-Length: 60000\r\n\r\n" + b"x" * 40_000)
            await asyncio.sleep(0.02)
        assert running.server.buffered_bytes <= 100_000
        assert running.server.dropped == 2
        for _, writer in slow[2:]:
            writer.write(b"x" * 20_000)
        for reader, _ in slow[2:]:
            assert (await read_answer(reader))[0] == 200
        assert running.server.buffered_bytes == 0
        for _, writer in slow:
            writer.close()


async def test_flood_of_pipelined_requests_is_read_no_faster_than_it_is_answered() -> None:
    waiting: list[Request] = []
    async with serving(waiting.append, pipeline_max=16) as running:
        reader, writer = await running.connect()
        writer.write(get("/a") * 2000)
        await asyncio.sleep(0.05)
        assert len(waiting) <= 16
        for _ in range(2000):
            await until(lambda: bool(waiting))
            waiting.pop(0).respond(Response(200))
            assert (await read_answer(reader))[0] == 200
        writer.close()


# --- stopping ------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_stop_finishes_what_is_in_flight_and_closes_the_idle() -> None:
    waiting: list[Request] = []

    def handle(request: Request) -> None:
        if request.target == "/slow":
            waiting.append(request)
        else:
            echo(request)

    async with serving(handle) as running:
        idle_reader, idle = await running.connect()
        idle.write(get("/fast"))
        await read_answer(idle_reader)
        reader, writer = await running.connect()
        writer.write(get("/slow"))
        await until(lambda: bool(waiting))
        stopping = asyncio.get_running_loop().create_task(running.server.stop(grace_s=5))
        assert await idle_reader.read() == b""
        with pytest.raises(OSError):  # noqa: PT011 - which one depends on the system
            await running.connect()
        waiting[0].respond(Response(200, b"", b"done"))
        status, headers, body = await read_answer(reader)
        assert (status, headers["connection"], body) == (200, "close", b"done")
        assert await reader.read() == b""
        await stopping
        writer.close()
        idle.close()


async def test_idle_peer_that_asks_while_the_server_stops_is_answered_and_asked_to_close() -> None:
    async with serving(last_call_s=5) as running:
        reader, writer = await running.connect()
        writer.write(get())
        assert (await read_answer(reader))[0] == 200
        stopping = asyncio.get_running_loop().create_task(running.server.stop(grace_s=10))
        await asyncio.sleep(0)
        writer.write(put(b"late"))
        status, headers, body = await read_answer(reader)
        assert (status, headers["connection"]) == (200, "close")
        assert b"late" in body
        assert await reader.read() == b""
        writer.close()
        await stopping


async def test_everything_that_was_read_is_answered_before_the_server_stops() -> None:
    waiting: list[Request] = []
    async with serving(waiting.append, last_call_s=5) as running:
        reader, writer = await running.connect()
        writer.write(get("/1"))
        await until(lambda: len(waiting) == 1)
        stopping = asyncio.get_running_loop().create_task(running.server.stop(grace_s=10))
        await asyncio.sleep(0)
        writer.write(get("/2") + get("/3"))
        await until(lambda: len(waiting) == 3)
        for request in waiting:
            request.respond(Response(200, b"", request.target.encode()))
        answers = [await read_answer(reader) for _ in range(3)]
        assert [body for _, _, body in answers] == [b"/1", b"/2", b"/3"]
        assert ["connection" in headers for _, headers, _ in answers] == [False, False, True]
        writer.close()
        await stopping


async def test_requests_of_one_read_are_all_answered_while_the_server_stops() -> None:
    wire = Wire()
    wire.send(get())
    wire.connection.stop()
    answers = wire.send(get("/1") + put(b"2") + get("/3"))
    assert answers.count(b"HTTP/1.1 200") == 3
    assert answers.count(b"Connection: close") == 1
    assert wire.is_closed


async def test_a_stream_says_too_that_the_server_stops() -> None:
    wire = Wire(lambda request: request.respond_stream(Response(200)).end())
    assert b"Connection: close" not in wire.send(get())
    wire.connection.stop()
    assert b"Connection: close" in wire.send(get())
    assert wire.is_closed


async def test_requests_kept_back_are_answered_before_the_server_stops() -> None:
    waiting: list[Request] = []
    wire = Wire(waiting.append, pipeline_max=4)
    wire.send(get() * 6)
    wire.connection.stop()
    for count in (4, 2):
        await until(lambda: len(waiting) == count)  # noqa: B023 - awaited here
        batch, waiting[:] = list(waiting), []
        for request in batch:
            request.respond(Response(200))
    assert wire.answers.count(b"HTTP/1.1 200") == 6
    assert wire.is_closed


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_slow_reader_gets_the_whole_of_a_large_answer_though_the_server_stops(run: Any) -> None:
    size = 16_000_000

    async def read_late() -> None:
        async with serving(
            lambda request: request.respond(Response(200, b"", bytes(size))),
            last_call_s=0.01,
            close_wait_s=0.01,
            linger_s=0.01,
        ) as running:
            reader, writer = await running.connect()
            writer.transport.pause_reading()  # type: ignore[attr-defined]
            writer.write(get())
            await until(lambda: running.server.accepted == 1 and bool(running.server.slow))
            stopping = asyncio.get_running_loop().create_task(running.server.stop(grace_s=5))
            await asyncio.sleep(0.06)
            writer.transport.resume_reading()  # type: ignore[attr-defined]
            assert len((await read_answer(reader))[2]) == size
            writer.close()
            await stopping

    run(read_late())


async def test_a_stop_waits_for_a_closed_connection_that_still_sends_its_answer() -> None:
    wire = Wire(last_call_s=0, close_wait_s=0)
    wire.send(get(more=b"Connection: close\r\n"))
    assert wire.is_closed
    stopping = asyncio.create_task(wire.server.stop(grace_s=60))
    await asyncio.wait([stopping], timeout=0.05)
    assert not stopping.done()
    wire.connection.connection_lost(None)
    await stopping


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_stop_ends_an_idle_connection_whose_reset_is_still_unread(run: Any) -> None:
    async def stop() -> None:
        async with serving(last_call_s=0) as running:
            with socket.create_connection(("127.0.0.1", running.port)) as peer:
                await until(lambda: running.server.connection_count == 1)
                (connection,) = running.server._connections
                connection.hold_input(True)
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await running.server.stop()
            await until(lambda: running.server.connection_count == 0)

    run(stop())


async def test_request_that_crosses_the_end_of_an_idle_connection_meets_no_reset() -> None:
    async with serving(last_call_s=0.01, close_wait_s=5) as running:
        reader, writer = await running.connect()
        writer.write(get())
        await read_answer(reader)
        stopping = asyncio.get_running_loop().create_task(running.server.stop(grace_s=10))
        assert await reader.read() == b""
        for _ in range(5):
            writer.write(put(b"x" * 1000))
            await writer.drain()
            await asyncio.sleep(0.01)
        assert running.server.connection_count == 1
        writer.close()
        await stopping
        assert running.server.connection_count == 0


async def test_refused_connections_block_no_others() -> None:
    waiting: list[Request] = []
    async with serving(waiting.append, connections_max=1, linger_s=60) as running:
        reader, writer = await running.connect()
        writer.write(get())
        await until(lambda: bool(waiting))
        refused = [await running.connect() for _ in range(20)]
        await until(lambda: running.server.accepted == 21)
        assert running.server.connection_count <= 2
        waiting.pop().respond(Response(200))
        assert (await read_answer(reader))[0] == 200
        writer.close()
        late_reader, late = await running.connect()
        late.write(get())
        await until(lambda: bool(waiting))
        waiting.pop().respond(Response(200))
        assert (await read_answer(late_reader))[0] == 200
        for _, each in (*refused, (reader, late)):
            each.close()


async def test_occupied_port_is_an_error_of_the_system() -> None:
    async with serving() as running:
        other = HttpServer(echo)
        with pytest.raises(OSError, match="in use"):
            await other.start("127.0.0.1", running.port)
