"""WebSockets through the gateway, between aiohttp's client and server or between plain sockets."""

import asyncio
import os
from contextlib import asynccontextmanager

import aiohttp
import msgspec
import pytest

from kvstore.gateway.backends import tunnel
from kvstore.gateway.store import Store
from kvstore.gateway.tokens import parse_record
from tests.support.gateway import OK, backend, gateway, to
from tests.support.http_socket import get, reset, status_of, until
from tests.support.live_cluster import LiveCluster
from tests.support.web_service import web_service

HANDSHAKE = get("/", b"Connection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\nSec-WebSocket-Key: a\r\n")
SWITCHED = b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: b\r\n\r\n"


@asynccontextmanager
async def chat(route="", more="", auth="none", **options):
    async with web_service() as service, aiohttp.ClientSession() as session, asyncio.timeout(20):
        config = to(service.url, route=route, more=more).replace("auth: none", f"auth: {auth}")
        async with gateway(config, **options) as running:
            yield (
                service,
                running,
                lambda **more: session.ws_connect(f"ws://127.0.0.1:{running.port}", **more),
            )


@asynccontextmanager
async def plain_sockets(route="", early=b""):
    """Yields the gateway, and reader and writer of the caller and of the backend after the handshake."""
    accepted, over = asyncio.Queue(), asyncio.Event()

    async def switch(reader, writer):
        writer.write(SWITCHED + early)
        accepted.put_nowait((reader, writer))
        await over.wait()
        raise ConnectionError

    async with (
        backend(switch) as behind,
        gateway(to(behind.url, route=route)) as running,
        asyncio.timeout(20),
    ):
        reader, writer = await running.connect()
        writer.write(HANDSHAKE + early)
        assert status_of(await reader.readuntil(b"\r\n\r\n")) == 101
        yield running, (reader, writer), await accepted.get()
        over.set()
        writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("compress", [0, 15])
async def test_messages_subprotocol_and_close_code_pass_unchanged(compress):
    async with chat(environment={"KVGATEWAY_PASSPORT_KEYS": "k:" + "s" * 16}) as (service, running, connect):
        socket = await connect(protocols=["chat"], compress=compress)
        assert (socket.protocol, socket.compress) == ("chat", compress)
        for size in (0, 200, 1_000_000):
            await socket.send_bytes(sent := os.urandom(size))
            assert await socket.receive_bytes() == sent
        await socket.send_str("bye")
        assert (await socket.receive()).data == 4000
        await until(lambda: running.calls)
        assert (running.calls[0].status, running.calls[0].code) == (101, "")
        assert "X-Passport" in service.handshakes[0]


@pytest.fixture
def cluster():
    with LiveCluster(1) as made:
        yield made


async def test_a_handshake_needs_a_token_and_is_charged_to_its_limit(cluster):
    secret = "kvg_0123456789abcdef"
    token = parse_record({"api_key": secret, "allowed_routes": ["/*"], "rate_limit": 1, "period": "hour"})
    cluster.fill({token.key.encode(): msgspec.json.encode(token)})
    store, headers = Store(cluster.endpoints), {"Authorization": f"Bearer {secret}"}
    async with chat(auth="token", store=store) as (service, _, connect):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
            await connect()
        await (await connect(headers=headers)).close()
        with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
            await connect(headers=headers)
        assert ["Authorization" in each for each in service.handshakes] == [False]
    await store.close()


async def test_a_websocket_holds_a_slot_of_its_route_until_it_closes():
    async with chat("streams: 1") as (service, running, connect):
        first = await connect()
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await connect()
        assert running.parts.registry.upstreams["b"].shedder.running == 0
        await first.close(code=4001)
        assert await service.close_codes.get() == 4001
        await until(lambda: len(running.calls) == 2)
        await (await connect()).close()


async def test_an_idle_websocket_is_closed_on_both_sides_and_is_no_failure():
    async with chat("stream_idle: 50ms", "timeout: 1h, breaker: {failures: 1}") as (
        service,
        running,
        connect,
    ):
        message = await (await connect()).receive()
        assert (message.data, message.extra) == (1001, "idle for 0.05 s")
        assert await service.close_codes.get() == 1001
        await until(lambda: running.calls)
        assert running.parts.registry.targets[0].breaker.is_closed


async def test_bytes_of_one_side_keep_a_websocket_open_beyond_its_timeouts():
    async with plain_sockets("timeout: 100ms, stream_idle: 200ms") as (_, (_, caller), (behind, _)):
        for _ in range(15):
            caller.write(b"\x8a\x00")
            assert await behind.readexactly(2) == b"\x8a\x00"
            await asyncio.sleep(0.02)


async def test_a_stopping_gateway_finishes_the_frame_and_drops_a_backend_that_stays(monkeypatch):
    monkeypatch.setattr(tunnel, "CLOSING_S", 0.3)
    async with plain_sockets(early=b"\x81\x02h") as (running, (caller, _), (behind, to_caller)):
        assert await caller.readexactly(3) == await behind.readexactly(3) == b"\x81\x02h"
        stopping = asyncio.create_task(running.server.stop(3600))
        await asyncio.sleep(0)
        to_caller.write(b"i\x81\x04late")
        assert await caller.read() == b"i\x88\x19\x03\xe9the gateway is stopping"
        await stopping


@pytest.mark.slow
@pytest.mark.parametrize("is_upward", [True, False])
async def test_a_side_that_does_not_read_stops_the_sender_and_loses_nothing(is_upward):
    frame = b"\x82\x7f" + (1 << 20).to_bytes(8) + bytes(1 << 20)
    async with plain_sockets() as (_, caller, behind):
        (_, writer), (reader, _) = (caller, behind) if is_upward else (behind, caller)
        for count in range(1, 100):  # noqa: B007 - used below
            writer.write(frame)
            try:
                await asyncio.wait_for(writer.drain(), 0.15)
            except TimeoutError:
                break
        else:
            pytest.fail("the gateway took 99 MiB that nothing read")
        writer.write_eof()
        assert await reader.read() == frame * count


@pytest.mark.parametrize("is_caller", [True, False])
async def test_a_broken_connection_closes_the_other_and_frees_the_slot(is_caller):
    async with plain_sockets() as (running, caller, behind):
        (_, writer), (reader, _) = (caller, behind) if is_caller else (behind, caller)
        reset(writer)
        assert await reader.read() == b""
        await until(lambda: running.parts.registry.upstreams["b"].shedder.running == 0)


@pytest.mark.parametrize(("answer", "status"), [(OK, 200), (b"HTTP/1.1 101 OK\r\nUpgrade: h2c\r\n\r\n", 502)])
async def test_after_a_declined_handshake_nothing_more_reaches_the_backend(answer, status):
    async with backend(answer) as behind, gateway(to(behind.url)) as running:
        answered = await running.exchange(HANDSHAKE + get("/next"))
        assert (status_of(answered), answered.count(b"HTTP/1.1 ")) == (status, 1)
        assert len(behind.requests) == 1


async def test_no_other_protocol_is_switched_to():
    async with backend(SWITCHED) as behind, gateway(to(behind.url)) as running:
        asked = get("/", b"Connection: Upgrade, close\r\nUpgrade: h2c\r\n")
        assert status_of(await running.exchange(asked)) == 502
        assert "upgrade" not in behind.fields()
