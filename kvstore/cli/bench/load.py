"""The load generator of `bench`. Each connection is an asyncio protocol with one request in flight.

The generator bypasses `Client`, because a generator that is slower than the server measures only itself.
Requests are never retried, and so carry no session id for deduplication. Times come from `time.monotonic`,
since uvloop's clock has a resolution of only one millisecond.
"""

import asyncio
import random
import ssl
from collections.abc import Iterator, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, NamedTuple, cast

import msgpack

from kvstore.base.runtime.aio import run_on_best_loop
from kvstore.base.tls.names import server_names
from kvstore.cli.bench.histogram import Histogram
from kvstore.client.blocking.client import Client
from kvstore.client.transport import codec
from kvstore.client.transport.http1 import Response
from kvstore.client.transport.routes import Routes, address_of

KEY_FORMAT = "bench/%09d"
TIMER_STEP_S = 0.002
"""Added to the run's duration, because uvloop's timers may fire this much too early."""
PRELOAD_COUNT = 500
RECONNECT_S = 0.1
STRAGGLER_S = 1.0
"""The extra time, on top of the request timeout, to wait for outstanding responses."""
REMOVAL_S = 30.0


class Load(NamedTuple):
    """The parameters of one run. Either `duration_s` or `request_count` is None."""

    operation: str
    connections: int
    value_bytes: int
    key_count: int
    batch_count: int
    duration_s: float | None
    request_count: int | None
    is_direct: bool
    seed: int
    timeout_s: float
    endpoints: list[str]
    tls: ssl.SSLContext | None
    token: str | None

    def client(self, timeout_s: float, **options: Any) -> Client:
        """Returns an ordinary client, for the work before and after the measurement."""
        return Client(*self.endpoints, timeout=timeout_s, tls=self.tls, token=self.token, **options)


class Measured(NamedTuple):
    latencies: Histogram
    """The latencies of the successful requests, in microseconds."""
    seconds: float
    operations: int
    errors: dict[str, int]


def run(load: Load) -> Measured:
    """Runs the load. Raises KvError if the keys cannot be written first."""
    if load.operation in ("get", "mixed"):
        _preload(load)
    by_address = _keys_by_address(load) if load.is_direct else {}
    return run_on_best_loop(_measure(load, by_address))


def _preload(load: Load) -> None:
    value = random.Random(load.seed).randbytes(load.value_bytes)
    with load.client(max(10.0, load.timeout_s)) as client:
        for first in range(0, load.key_count, PRELOAD_COUNT):
            with client.batch() as batch:
                for number in range(first, min(first + PRELOAD_COUNT, load.key_count)):
                    batch.put(KEY_FORMAT % number, value)


def prefix_of_keys(key_count: int) -> str:
    """Returns the longest prefix shared by all keys of a run. The prefix can also match keys of a larger run:
    for 200 keys, it matches the numbers 0 to 999."""
    return (KEY_FORMAT % 0)[: -len(str(key_count - 1))]


def remove_keys(load: Load) -> None:
    """Deletes the range from the run's first key to its last. Raises KvError."""
    last = KEY_FORMAT % (load.key_count - 1)
    target = codec.query("/v1/kv", start=(KEY_FORMAT % 0).encode(), end=last.encode() + b"\0", confirm="*")
    with load.client(REMOVAL_S, patient=False) as client:
        client.fetch("DELETE", target, once=True)


async def _measure(load: Load, by_address: dict[str, list[int]]) -> Measured:
    targets = list(by_address) or [address_of(each) for each in load.endpoints]
    tally = _Tally(load)
    rng = random.Random(load.seed)
    connections = list[_Connection]()
    for number in range(load.connections):
        address = targets[number % len(targets)]
        numbers = by_address.get(address, range(load.key_count))
        requests = _requests(address, load, random.Random(rng.random()), numbers)
        connections.append(_Connection(address, requests, tally, load.tls))
    try:
        await asyncio.gather(*(connection.open() for connection in connections))
        tally.begun_at = monotonic()
        for connection in connections:
            connection.send_next()
        await _until_done(tally, load)
    finally:
        tally.stop(monotonic())
        # Wait for the requests in flight, which could otherwise write keys after the cleanup.
        with suppress(TimeoutError):
            async with asyncio.timeout(load.timeout_s + STRAGGLER_S):
                await tally.all_answered.wait()
        for connection in connections:
            connection.close()
    seconds = (tally.ended_at or monotonic()) - tally.begun_at
    return Measured(tally.latencies, seconds, tally.operations, tally.errors)


async def _until_done(tally: _Tally, load: Load) -> None:
    if load.duration_s is not None:
        await asyncio.sleep(load.duration_s + TIMER_STEP_S)
        tally.stop(monotonic())
        return
    last_seen, idle_since = -1, monotonic()
    while not tally.is_complete:
        await asyncio.sleep(0.01)
        now = monotonic()
        if tally.answered != last_seen:
            last_seen, idle_since = tally.answered, now
        if now - idle_since > load.timeout_s + STRAGGLER_S:
            break
    tally.stop(tally.last_at or monotonic())


def _keys_by_address(load: Load) -> dict[str, list[int]]:
    """Groups the key numbers by the address of their shard's leader, for --direct."""
    routes = Routes(load.endpoints)
    with load.client(load.timeout_s) as client:
        routes.learn(client.fetch("GET", "/v1/routes"), 0.0)
    found: dict[str, list[int]] = {}
    for number in range(load.key_count):
        shard = routes.shard_of((KEY_FORMAT % number).encode())
        leader = None if shard is None else routes.leader_of(shard)
        found.setdefault(leader or routes.addresses[0], []).append(number)
    return found


def _requests(
    address: str, load: Load, rng: random.Random, numbers: Sequence[int]
) -> Iterator[tuple[bytes, int]]:
    """Yields (request, number of operations in it) endlessly."""
    value = rng.randbytes(load.value_bytes)
    timeout = codec.milliseconds(load.timeout_s)
    tail = f" HTTP/1.1\r\nHost: {address}\r\nKV-Timeout: {timeout}\r\n"
    if load.token is not None:
        tail += f"Authorization: Bearer {load.token}\r\n"
    put_tail = f"{tail}Content-Length: {len(value)}\r\n\r\n".encode() + value
    get_tail = f"{tail}\r\n".encode()
    is_put = load.operation == "put"
    while True:
        if load.operation == "batch":
            ops = [
                {"op": "put", "key": (KEY_FORMAT % rng.choice(numbers)).encode(), "value": value}
                for _ in range(load.batch_count)
            ]
            body = msgpack.packb({"ops": ops})
            kind = f"Content-Type: {codec.MSGPACK}\r\nAccept: {codec.MSGPACK}\r\n"
            head = f"POST /v1/batch{tail}{kind}Content-Length: {len(body)}\r\n\r\n"
            yield head.encode() + body, load.batch_count
            continue
        path = codec.key_path((KEY_FORMAT % rng.choice(numbers)).encode()).encode()
        if is_put or (load.operation == "mixed" and rng.random() < 0.5):
            yield b"PUT " + path + put_tail, 1
        else:
            yield b"GET " + path + get_tail, 1


class _Tally:
    """The counters that all connections share."""

    def __init__(self, load: Load) -> None:
        self.latencies = Histogram()
        self.operations = 0
        self.errors: dict[str, int] = {}
        self.answered = 0
        self.begun_at = 0.0
        self.ended_at: float | None = None
        self.last_at: float | None = None
        self.all_answered = asyncio.Event()
        """Set once the run has stopped and no request is in flight."""
        self._left = load.request_count
        self._open = 0

    def stop(self, now: float) -> None:
        if self.ended_at is None:
            self.ended_at = now
        if self._open == 0:
            self.all_answered.set()

    @property
    def is_complete(self) -> bool:
        return self._left == 0 and self._open == 0

    def take(self) -> bool:
        """Counts one more request as in flight. Returns False if the run allows no more."""
        if self.ended_at is not None or self._left == 0:
            return False
        if self._left is not None:
            self._left -= 1
        self._open += 1
        return True

    def answer(self, seconds: float, now: float, operations: int, error: str | None) -> None:
        self._open -= 1
        self.answered += 1
        if self.ended_at is not None:
            if self._open == 0:
                self.all_answered.set()
            return
        self.last_at = now
        if error is None:
            self.latencies.add(int(seconds * 1_000_000))
            self.operations += operations
        else:
            self.errors[error] = self.errors.get(error, 0) + 1


class _Connection(asyncio.Protocol):
    def __init__(
        self, address: str, requests: Iterator[tuple[bytes, int]], tally: _Tally, tls: ssl.SSLContext | None
    ) -> None:
        self._tls = tls
        self._host, _, port = address.rpartition(":")
        self._port = int(port)
        self._requests = requests
        self._tally = tally
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._response = Response()
        self._sent_at: float | None = None
        self._operations = 0
        self._is_closed = False
        self._openings: set[asyncio.Future[Any]] = set()

    async def open(self) -> None:
        host, tls = self._host.strip("[]"), self._tls
        for name in server_names(host, has_tls=tls is not None):
            with suppress(OSError):
                await self._loop.create_connection(
                    lambda: self, host, self._port, ssl=tls, server_hostname=name if tls else None
                )
                return
        if self._tally.take():
            self._tally.answer(0.0, monotonic(), 0, "refused")
        self._reopen_later()

    def _reopen_later(self) -> None:
        if not self._is_closed and self._tally.ended_at is None:
            self._loop.call_later(RECONNECT_S, self._reopen)

    def _reopen(self) -> None:
        if self._is_closed or self._tally.ended_at is not None:
            return

        async def again() -> None:
            await self.open()
            self.send_next()

        # Keep a reference until the task is done: the loop holds only weak references to tasks.
        task = self._loop.create_task(again())
        self._openings.add(task)
        task.add_done_callback(self._openings.discard)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast instead of `isinstance`, because uvloop's transports are not subclasses of asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        self._response = Response()

    def send_next(self) -> None:
        if self._transport is None or self._sent_at is not None or not self._tally.take():
            return
        request, self._operations = next(self._requests)
        self._sent_at = monotonic()
        self._transport.write(request)

    def data_received(self, data: bytes) -> None:
        try:
            self._response.feed(data)
        except ValueError:
            self._end("malformed response")
            self.close()
            return
        if self._response.is_complete:
            status, self._response = self._response.status, Response()
            self._end(None if status < 300 else f"HTTP {status}")
            self.send_next()

    def _end(self, error: str | None) -> None:
        if self._sent_at is not None:
            now = monotonic()
            self._tally.answer(now - self._sent_at, now, self._operations, error)
            self._sent_at = None

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._end("connection lost")
        self._reopen_later()

    def close(self) -> None:
        self._is_closed = True
        if self._transport is not None:
            self._transport.close()
