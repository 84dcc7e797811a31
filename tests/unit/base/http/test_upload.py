"""Request bodies that the handler consumes while they arrive."""

import asyncio

import pytest

from kvstore.base.encoding.api import problem
from kvstore.base.http.messages import Request, Response
from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.errors import KvError
from tests.support.http_socket import HOST, Running, get, post_of, read_answer, status_of, until
from tests.support.steady_clock import ignore_stalls

LARGE = 300_000


class Taker:
    """Consumes bodies at a pace that the test sets, and answers with their length."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.taken = 0
        self.errors: list[KvError] = []
        self.gone = 0
        self.is_eager = True

    def __call__(self, request: Request) -> None:
        self.requests.append(request)
        request.on_gone = self._on_gone
        if request.upload is None:
            request.respond(Response(200, b"", b"whole %d" % len(request.body)))
        elif self.is_eager:
            self.start(request)

    def start(self, request: Request) -> None:
        size = 0

        def take(piece: bytes, is_last: bool) -> None:
            nonlocal size
            size += len(piece)
            self.taken += len(piece)
            if is_last:
                request.respond(Response(200, b"", b"piecewise %d" % size))

        def fail(error: KvError) -> None:
            self.errors.append(error)
            request.respond(Response(*problem(error)))

        assert request.upload is not None
        request.upload.start(take, fail)

    def _on_gone(self) -> None:
        self.gone += 1


@pytest.fixture
async def taker():
    return Taker()


@pytest.fixture
async def running(taker):
    ignore_stalls()
    limits = HttpLimits(sweep_s=0.02, linger_s=0.3, body_s=0.2, body_bytes_min=1000)
    server = HttpServer(taker, limits, takes_uploads=True)
    await server.start("127.0.0.1", 0)
    yield Running(server)
    await server.stop(grace_s=0.2)


async def test_bodies_follow_each_other_on_one_connection(running):
    reader, writer = await running.connect()
    for size in (5, LARGE, 0, LARGE, 20_000):
        writer.write(post_of(size) + b"x" * size)
        status, headers, body = await read_answer(reader)
        assert (status, int(body.split()[1])) == (200, size)
        assert "connection" not in headers
    writer.write(b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n")
    await asyncio.sleep(0.01)
    writer.write(b"2\r\nde\r\n0\r\n\r\n" + get())
    assert (await read_answer(reader))[2] == b"piecewise 5"
    assert (await read_answer(reader))[2] == b"whole 0"
    writer.close()


async def test_peer_is_not_read_while_nobody_takes(running, taker):
    taker.is_eager = False
    reader, writer = await running.connect()
    size = 30_000_000
    writer.write(post_of(size) + b"x" * size)
    await until(lambda: bool(taker.requests))
    await asyncio.sleep(0.05)
    [request] = taker.requests
    assert request.upload.waiting_bytes < 1_000_000
    taker.start(request)
    assert (await read_answer(reader))[2] == b"piecewise %d" % size
    writer.close()


async def test_pause_stops_the_pieces(running, taker):
    taker.is_eager = False
    reader, writer = await running.connect()
    writer.write(post_of(LARGE))
    await until(lambda: bool(taker.requests))
    [request] = taker.requests
    taker.start(request)
    request.upload.pause()
    writer.write(b"x" * LARGE)
    await asyncio.sleep(0.02)
    assert taker.taken == 0
    request.upload.resume()
    assert (await read_answer(reader))[2] == b"piecewise %d" % LARGE
    writer.close()


async def test_body_is_asked_for_when_somebody_takes_it(running, taker):
    taker.is_eager = False
    reader, writer = await running.connect()
    writer.write(post_of(3, b"Expect: 100-continue\r\n"))
    await until(lambda: bool(taker.requests))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.02):
            await reader.read(1)
    taker.start(taker.requests[0])
    assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    writer.write(b"abc")
    assert (await read_answer(reader))[2] == b"piecewise 3"
    writer.close()


async def test_answer_before_the_end_of_the_body_is_read_and_closes(running, taker):
    taker.is_eager = False
    reader, writer = await running.connect()
    writer.write(post_of(LARGE) + b"x" * 100_000)
    await until(lambda: bool(taker.requests))
    taker.requests[0].respond(Response(401, b"", b"no"))
    writer.write(b"x" * 200_000)
    status, headers, _ = await read_answer(reader)
    assert (status, headers["connection"]) == (401, "close")
    assert await reader.read() == b""
    writer.close()


async def test_broken_chunks_reach_the_consumer(running, taker):
    head = b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n"
    reader, writer = await running.connect()
    writer.write(head)
    await until(lambda: bool(taker.requests))
    writer.write(b"nonsense\r\n")
    assert status_of(await reader.read()) == 400
    assert len(taker.errors) == 1
    writer.close()


async def test_sender_that_stalls_is_refused_and_a_steady_one_is_not(running, taker):
    reader, writer = await running.connect()
    writer.write(post_of(5000))
    for _ in range(10):
        writer.write(b"x" * 500)
        await asyncio.sleep(0.05)
    assert (await read_answer(reader))[2] == b"piecewise 5000"
    writer.write(post_of(5000) + b"x")
    assert status_of(await reader.read()) == 408
    writer.close()


async def test_peer_that_leaves_in_the_middle_is_gone(running, taker):
    _, writer = await running.connect()
    writer.write(post_of(5000) + b"x")
    await until(lambda: bool(taker.requests))
    writer.close()
    await until(lambda: taker.gone == 1)


async def test_last_request_of_a_connection_gets_its_body(running):
    answer = await running.exchange(post_of(LARGE, b"Connection: close\r\n") + b"x" * LARGE + get())
    assert answer.endswith(b"piecewise %d" % LARGE)
