"""The HTTP server on a real socket, and functions to exchange raw bytes with it."""

import asyncio
import contextlib
import json
import socket
import struct
from collections.abc import AsyncIterator, Callable, Iterator

from kvstore.base.http.connection import Connection
from kvstore.base.http.messages import Request, Response
from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.base.tcp.listener import TlsPort
from tests.support.steady_clock import ignore_stalls

HOST = b"Host: x\r\n"


def echo(request: Request) -> None:
    content = {
        "method": request.method,
        "target": request.target.encode("utf-8", "surrogateescape").decode("latin-1"),
        "body": request.body.decode("latin-1"),
    }
    request.respond(Response.json(200, content))


class Running:
    """A server under test, with methods to connect to it."""

    def __init__(self, server: HttpServer) -> None:
        self.server = server
        self.port = server.addresses[0][1]

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def exchange(self, sent: bytes, *, half_close: bool = False) -> bytes:
        """Send bytes and read until the server closes."""
        reader, writer = await self.connect()
        writer.write(sent)
        if half_close:
            writer.write_eof()
        async with asyncio.timeout(5):
            answer = await reader.read()
        writer.close()
        return answer


@contextlib.asynccontextmanager
async def serving(
    handle: Callable[[Request], None] = echo,
    body_limit: Callable[[str, str], tuple[str, int]] | None = None,
    tls: TlsPort | None = None,
    **limits: float,
) -> AsyncIterator[Running]:
    ignore_stalls()
    settings: dict[str, float] = {"sweep_s": 0.02, "linger_s": 0.3} | limits
    server = HttpServer(handle, HttpLimits(**settings), body_limit)  # type: ignore[arg-type]
    await server.start("127.0.0.1", 0, tls=tls)
    try:
        yield Running(server)
    finally:
        await server.stop(grace_s=0.2)


async def read_answer(reader: asyncio.StreamReader) -> tuple[int, dict[str, str], bytes]:
    async with asyncio.timeout(5):
        head = await reader.readuntil(b"\r\n\r\n")
        status_line, *lines = head.decode("latin-1").split("\r\n")
        headers = {
            name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines if line)
        }
        status = int(status_line.split()[1])
        if headers.get("transfer-encoding") == "chunked":
            pieces = []
            while size := int(await reader.readuntil(b"\r\n"), 16):
                pieces.append(await reader.readexactly(size))
                await reader.readexactly(2)
            await reader.readexactly(2)
            body = b"".join(pieces)
        else:
            body = await reader.readexactly(int(headers.get("content-length", "0")))
    return status, headers, body


async def until(condition: Callable[[], bool]) -> None:
    """Run the loop until the condition holds; fail after a timeout."""
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.001)


def reset(writer: asyncio.StreamWriter) -> None:
    """Close the connection with a TCP reset instead of a FIN."""
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


def get(target: str = "/", more: bytes = b"") -> bytes:
    return b"GET " + target.encode() + b" HTTP/1.1\r\n" + HOST + more + b"\r\n"


def put(body: bytes, more: bytes = b"", target: str = "/") -> bytes:
    return (
        b"PUT "
        + target.encode()
        + b" HTTP/1.1\r\n"
        + HOST
        + more
        + b"Content-Length: %d\r\n\r\n" % len(body)
        + body
    )


def post_of(size: int, more: bytes = b"", target: str = "/") -> bytes:
    """The head of a POST whose body follows."""
    head = b"POST " + target.encode() + b" HTTP/1.1\r\n" + HOST
    return head + more + b"Content-Length: %d\r\n\r\n" % size


def status_of(answer: bytes) -> int:
    return int(answer.split(b" ", 2)[1])


def problem_of(answer: bytes) -> dict[str, object]:
    head, _, body = answer.partition(b"\r\n\r\n")
    assert b"application/problem+json" in head
    document = json.loads(body)
    assert isinstance(document, dict)
    return document


class Wire:
    """A connection without a socket: `send` delivers bytes as one read; `answers` holds all its output."""

    def __init__(
        self, handle: Callable[[Request], None] = echo, server: HttpServer | None = None, **limits: float
    ) -> None:
        self.server = server or HttpServer(handle, HttpLimits(**limits))  # type: ignore[arg-type]
        self.server.loop = asyncio.get_running_loop()
        self.answers = b""
        self.is_closed = self.is_reading_paused = False
        self.connection = Connection(self.server)
        self.connection.connection_made(self)  # type: ignore[arg-type]

    def send(self, *pieces: bytes) -> bytes:
        """Returns the bytes that the connection wrote in response to these pieces."""
        before = len(self.answers)
        for piece in pieces:
            self.connection.data_received(piece)
        return self.answers[before:]

    # The transport interface.

    def write(self, data: bytes) -> None:
        assert not self.is_closed, "nothing can be written any more"
        self.answers += data

    def get_extra_info(self, name: str) -> tuple[str, int]:
        return ("127.0.0.1", 1)

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int) -> None: ...

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.is_closed = True

    def close(self) -> None:
        self.is_closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.is_closed

    def pause_reading(self) -> None:
        self.is_reading_paused = True

    def resume_reading(self) -> None:
        self.is_reading_paused = False


def splits(sent: bytes) -> Iterator[tuple[bytes, ...]]:
    """The same bytes in one piece, split in two at every position, and byte by byte."""
    yield (sent,)
    for at in range(1, len(sent)):
        yield sent[:at], sent[at:]
    yield tuple(sent[at : at + 1] for at in range(len(sent)))


def bodies_of(answers: bytes) -> list[bytes]:
    """The bodies of consecutive responses, each of which has a Content-Length."""
    found = []
    while answers:
        head, _, rest = answers.partition(b"\r\n\r\n")
        length = int(head.partition(b"Content-Length: ")[2].partition(b"\r\n")[0])
        found.append(rest[:length])
        answers = rest[length:]
    return found
