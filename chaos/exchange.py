"""A minimal HTTP/1.1 client that sends each request exactly once.

General-purpose clients resend an idempotent request when a kept-alive connection turns out to be closed. That
would turn one operation of the history into two. Here an unanswered request raises `Lost`, and the caller
decides whether to retry.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import NamedTuple


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    """Names in lower case."""
    body: bytes


class NotSent(Exception):
    """No connection was made, so the server has certainly not seen the request."""


class Lost(Exception):
    """The request may have arrived, but no complete answer came back."""


class Connection:
    """A connection to one address, opened when needed, for one request at a time."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._host, self._port = host, int(port)
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None

    async def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes, timeout_s: float
    ) -> Reply:
        """Send the request once and wait for the complete answer. Raises NotSent or Lost."""
        lines = [f"{method} {target} HTTP/1.1", f"Host: {self._host}:{self._port}"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        lines += [f"Content-Length: {len(body)}", "", ""]
        request = "\r\n".join(lines).encode() + body
        reply = await self.exchange(request, lambda reader: _read_reply(reader, method), timeout_s)
        if reply.headers.get("connection", "").lower() == "close":
            self.close()
        return reply

    async def exchange[Answer](
        self, request: bytes, read: Callable[[asyncio.StreamReader], Awaitable[Answer]], timeout_s: float
    ) -> Answer:
        """Send a request of any protocol once, and return what `read` gives. Raises NotSent or Lost."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                reader, writer = await self._open()
        except (OSError, TimeoutError) as error:
            raise NotSent(str(error) or "no connection in time") from error
        is_over = False
        try:
            async with asyncio.timeout_at(deadline):
                writer.write(request)
                answer = await read(reader)
                is_over = True
                return answer
        except (OSError, TimeoutError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            raise Lost(f"{type(error).__name__} {error}".strip()) from error
        finally:
            if not is_over:
                self.close()

    async def lines(
        self, target: str, open_s: float, idle_s: float, body: str = ""
    ) -> AsyncIterator[bytes | None]:
        """Yield the lines of a chunked answer as they arrive, and None after each `idle_s` without a line.
        Raises NotSent or Lost; a status other than 200 counts as Lost. With a `body`, the method is POST."""
        head_lines = f"Host: {self._host}:{self._port}\r\nContent-Length: {len(body.encode())}"
        request = f"{'POST' if body else 'GET'} {target} HTTP/1.1\r\n{head_lines}\r\n\r\n{body}"
        try:
            async with asyncio.timeout(open_s):
                reader, writer = await self._open()
        except (OSError, TimeoutError) as error:
            raise NotSent(str(error) or "no connection in time") from error
        try:
            async with asyncio.timeout(open_s):
                writer.write(request.encode())
                head = await reader.readuntil(b"\r\n\r\n")
            if not head.startswith(b"HTTP/1.1 200 "):
                raise Lost(head.split(b"\r\n")[0].decode("latin-1"))
            rest = b""
            async for chunk in _chunks_of(reader, idle_s):
                if chunk is None:
                    yield None
                    continue
                *lines, rest = (rest + chunk).split(b"\n")
                for line in lines:
                    yield line
        except (OSError, TimeoutError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            raise Lost(f"{type(error).__name__} {error}".strip()) from error

    @property
    def is_open(self) -> bool:
        """Whether the next request uses the same connection as the last one."""
        reader, writer = self._reader, self._writer
        return reader is not None and writer is not None and not reader.at_eof() and not writer.is_closing()

    def close(self) -> None:
        if self._writer is not None:
            self._writer.transport.abort()
        self._reader = self._writer = None

    async def _open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if not self.is_open:
            self.close()
        if self._reader is None or self._writer is None:
            self._reader, self._writer = await asyncio.open_connection(self._host, self._port, limit=1 << 20)
        return self._reader, self._writer


async def _read_reply(reader: asyncio.StreamReader, method: str) -> Reply:
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
    status = int(head[0].split(" ", 2)[1])
    headers = {}
    for line in head[1:-2]:
        name, _, value = line.partition(":")
        headers[name.strip().lower()] = value.strip()
    if method == "HEAD" or status in (204, 304):
        return Reply(status, headers, b"")
    if headers.get("transfer-encoding", "").lower() == "chunked":
        return Reply(status, headers, await _read_chunks(reader))
    return Reply(status, headers, await reader.readexactly(int(headers.get("content-length", "0"))))


async def _chunks_of(reader: asyncio.StreamReader, idle_s: float) -> AsyncIterator[bytes | None]:
    """Yield the chunks of a body, and None after each `idle_s` without a chunk."""
    size = asyncio.ensure_future(reader.readuntil(b"\r\n"))
    try:
        while True:
            await asyncio.wait((size,), timeout=idle_s)
            if not size.done():
                yield None
                continue
            length = int(size.result().split(b";")[0], 16)
            part = await reader.readexactly(length + 2)
            if length == 0:
                return
            yield part[:-2]
            size = asyncio.ensure_future(reader.readuntil(b"\r\n"))
    finally:
        size.cancel()


async def _read_chunks(reader: asyncio.StreamReader) -> bytes:
    parts: list[bytes] = []
    while True:
        length = int((await reader.readuntil(b"\r\n")).split(b";")[0], 16)
        part = await reader.readexactly(length + 2)
        if length == 0:
            return b"".join(parts)
        parts.append(part[:-2])
