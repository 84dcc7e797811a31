"""An asyncio client that calls a `LiveCluster` without sockets, in virtual time.

Waits are therefore exact, and take no real time.
"""

import asyncio
import selectors
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgpack

from kvstore.client import AsyncClient, clock
from kvstore.client.transport.exchange import Failure, Fault, Open, Reply, Request, Send
from tests.support.live_cluster import LiveCluster, Seen


def in_virtual_time(test: Callable[[AsyncClient, LiveCluster], Awaitable[None]]) -> Callable[[], None]:
    """Decorates `async def test(kv, cluster)`. Its loop, its client and the nodes share one virtual clock.
    Requests pass the hook `cluster.before`, but cannot wait at a node."""

    async def with_client(cluster: LiveCluster) -> None:
        with claims_timed_by(asyncio.get_running_loop().time):
            async with AsyncClient(*cluster.endpoints) as kv, asyncio.timeout(60):
                VirtualConnections.of(kv, cluster, lambda: 0.001, lambda node, keys: False)
                await test(kv, cluster)

    def run() -> None:
        with (
            LiveCluster() as cluster,
            asyncio.Runner(loop_factory=lambda: VirtualLoop(cluster.advance)) as runner,
        ):
            cluster.stop_clock()
            runner.run(with_client(cluster))

    return run


def claims_timed_by(now: Callable[[], float]) -> AbstractContextManager[object]:
    """Replace the clock by which clients renew leases, locks and jobs, and give them up."""
    return patch.multiple(clock, _BOOT_CLOCK=None, time=SimpleNamespace(monotonic=now))


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that jumps to the next timer when all tasks wait. `on_jump` gets the seconds."""

    def __init__(self, on_jump: Callable[[float], None] = lambda seconds: None) -> None:
        super().__init__(selectors.SelectSelector())
        self._now = 0.0
        self._on_jump = on_jump
        select = self._selector.select

        def go_on(timeout: float | None = None) -> Any:
            if timeout:
                self.jump(timeout)
            return select(0)

        self._selector.select = go_on

    def time(self) -> float:
        return self._now

    def jump(self, seconds: float) -> None:
        """Let time pass while no task runs, as a blocking call does."""
        self._now += seconds
        self._on_jump(seconds)


class VirtualConnections:
    """Replaces a client's connections. `hangs(node, keys)` selects the requests that are never answered."""

    def __init__(
        self, cluster: LiveCluster, answer_s: Callable[[], float], hangs: Callable[[str, list[bytes]], bool]
    ) -> None:
        self.is_closed = False
        self._cluster, self._answer_s, self._hangs = cluster, answer_s, hangs
        self._nodes = {address: name for name, address in cluster.addresses.items()}
        self._tasks: set[asyncio.Task[None]] = set()

    @classmethod
    def of(cls, client: AsyncClient, *more: Any) -> None:
        client._driver.connections = cls(*more)

    async def close(self) -> None:
        self.is_closed = True

    async def exchange(self, send: Send) -> Reply | Failure:
        try:
            async with asyncio.timeout(send.timeout_s):
                return await self._answer(self._nodes[send.address], send.request)
        except TimeoutError:
            return Failure(Fault.TIMED_OUT, "")

    async def open(self, opening: Open) -> tuple[Reply | Failure, _Stream | None]:
        """Open the stream of a `POST /v1/requests`."""
        stream = _Stream()
        for number, asked in enumerate(msgpack.unpackb(opening.request.body)["requests"]):
            work = self._answer_one(self._nodes[opening.address], number, Request(**asked), stream)
            task = asyncio.get_running_loop().create_task(work)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            stream.left += 1
        first = await stream.receive(opening.timeout_s)
        if isinstance(first, Failure):
            return first, None
        stream.first = first
        return Reply(200, {}, b""), stream

    async def _answer_one(self, node: str, number: int, request: Request, stream: _Stream) -> None:
        reply = await self._answer(node, request)
        head = "".join(f"{name}: {value}\r\n" for name, value in reply.headers.items())
        stream.pieces.put_nowait(msgpack.packb([number, reply.status, head.encode(), reply.body]))

    async def _answer(self, node: str, request: Request) -> Reply:
        if self._hangs(node, _keys_of(request)):
            await asyncio.Event().wait()
        await asyncio.sleep(self._answer_s())
        asked = (node, request.method, request.target, request.headers, request.body)
        scripted = self._cluster.before and self._cluster.before(Seen(*asked))
        answer = scripted.response_to(Seen(*asked)) if scripted else self._cluster.exchange(*asked)
        return Reply(
            answer.status, {name.lower(): value for name, value in answer.headers.items()}, answer.body
        )


class _Stream:
    def __init__(self) -> None:
        self.pieces: asyncio.Queue[bytes] = asyncio.Queue()
        self.left = 0
        self.first = b""

    async def receive(self, timeout_s: float) -> bytes | Failure:
        if self.first:
            piece, self.first = self.first, b""
            return piece
        if not self.left:
            return b""
        try:
            async with asyncio.timeout(timeout_s):
                piece = await self.pieces.get()
        except TimeoutError:
            return Failure(Fault.TIMED_OUT, "")
        self.left -= 1
        return piece

    def close(self) -> None:
        pass


def _keys_of(request: Request) -> list[bytes]:
    if request.target.startswith("/v1/kv/"):
        return [request.target.removeprefix("/v1/kv/").encode()]
    if request.target == "/v1/batch" and request.headers["Content-Type"] == "application/msgpack":
        return [op["key"] for op in msgpack.unpackb(request.body)["ops"]]
    return []
