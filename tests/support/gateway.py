"""An in-process gateway, and backends with scripted answers."""

import asyncio
import random
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.gateway.assembly import Parts, assemble
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.config.reading import parse
from kvstore.gateway.gateway import Gateway
from kvstore.gateway.registry import Registry
from kvstore.gateway.steps.authentication import Verifier
from kvstore.gateway.steps.body import BodyHolder
from kvstore.gateway.steps.idempotency import Idempotency
from kvstore.gateway.steps.rate_limit import SharedLimits
from kvstore.gateway.steps.tokens import TokenAuthentication
from kvstore.gateway.store import Store
from tests.support.http_socket import Running
from tests.support.steady_clock import ignore_stalls

type Answer = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class Backend:
    """Records its requests. Sends `answers` in order, and then repeats the last answer."""

    def __init__(self, *answers: bytes | Answer) -> None:
        self.answers = list(answers) or [OK]
        self.requests: list[bytes] = []
        self.connections = 0
        self.port = 0
        self._writers: list[asyncio.StreamWriter] = []

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def fields(self, number: int = -1) -> dict[str, str]:
        """Header fields of a request, by name in lower case."""
        lines = self.requests[number].partition(b"\r\n\r\n")[0].decode("latin-1").split("\r\n")[1:]
        return {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}

    def body(self, number: int = -1) -> bytes:
        return self.requests[number].partition(b"\r\n\r\n")[2]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self._writers.append(writer)
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                self.requests.append(head)
                answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
                if callable(answer):
                    await answer(reader, writer)
                    continue
                self.requests[-1] += await read_body(self.fields(), reader)
                writer.write(answer)
                if b"Connection: close" in answer:
                    break
        except asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError:
            pass  # the test is over, or the gateway has disconnected
        finally:
            writer.close()

    def close(self) -> None:
        for writer in self._writers:
            writer.close()


async def read_body(fields: dict[str, str], reader: asyncio.StreamReader) -> bytes:
    if fields.get("transfer-encoding") != "chunked":
        return await reader.readexactly(int(fields.get("content-length", "0")))
    body = b""
    while size := int(await reader.readuntil(b"\r\n"), 16):
        body += await reader.readexactly(size)
        await reader.readexactly(2)
    await reader.readexactly(2)
    return body


@asynccontextmanager
async def backend(
    *answers: bytes | Answer, tls: ssl.SSLContext | None = None, at: tuple[str, int] = ("127.0.0.1", 0)
) -> AsyncIterator[Backend]:
    serving = Backend(*answers)
    server = await asyncio.start_server(serving.serve, *at, limit=1 << 20, ssl=tls)
    serving.port = server.sockets[0].getsockname()[1]
    try:
        yield serving
    finally:
        server.close()
        serving.close()


@contextmanager
def dead_port() -> Iterator[int]:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


class RunningGateway(Running):
    def __init__(self, server: HttpServer, gateway: Gateway, parts: Parts, calls: list[GatewayCall]) -> None:
        super().__init__(server)
        self.gateway = gateway
        self.parts = parts
        self.calls = calls
        """The completed calls."""

    def reconfigure(self, config: str) -> None:
        self.gateway.chain = assemble(parse(config, "gateway.yaml", {}), self.parts, {})
        self.parts.registry.check_health()


@asynccontextmanager
async def gateway(
    config: str,
    jwt: Verifier | None = None,
    environment: dict[str, str] | None = None,
    bodies: BodyHolder | None = None,
    store: Store | None = None,
    wall_s: Callable[[], float] = time.time,
) -> AsyncIterator[RunningGateway]:
    ignore_stalls()
    loop = asyncio.get_running_loop()
    parts = Parts(
        registry=Registry(loop),
        bodies=bodies or BodyHolder(),
        via="kvgateway-test",
        now=loop.time,
        call_later=loop.call_later,
        getrandbits=random.Random(1).getrandbits,
        tokens=None if store is None else TokenAuthentication(store, wall_s),
        limits=None if store is None else SharedLimits(store, loop.call_later),
        idempotency=None if store is None else Idempotency(store, wall_s, random.getrandbits),
    )
    calls: list[GatewayCall] = []
    settings = parse(config, "gateway.yaml", environment or {})
    chain = assemble(settings, parts, {} if jwt is None else dict.fromkeys(settings.jwt_sections, jwt))
    serving = Gateway(chain, loop.time, lambda call, now_s: calls.append(call), "test")
    limits = HttpLimits(sweep_s=0.02, linger_s=0.3)
    server = HttpServer(
        serving.handle, limits, refusal=serving.refusal, takes_uploads=True, stages=parts.registry.stages
    )
    await server.start("127.0.0.1", 0)
    parts.registry.check_health()
    try:
        yield RunningGateway(server, serving, parts, calls)
    finally:
        await server.stop(grace_s=0.2)
        parts.registry.close()


def to(*urls: str, more: str = "", route: str = "") -> str:
    """The configuration of a gateway with one backend behind every path."""
    return (
        f"backends: {{b: {{urls: {list(urls)}, {more}}}}}\n"
        f"routes: [{{match: /*, backend: b, auth: none, {route}}}]\n"
    )
