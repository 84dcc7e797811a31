"""A request that waits for its slice is served: the delay is not its sender's."""

import asyncio

import pytest

from kvstore.base.http.messages import Response
from kvstore.base.http.server import HttpLimits, HttpServer
from kvstore.base.runtime.sliced_input import SlicedInput
from tests.support.fake_runtime import FakeRuntime

REQUEST = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("event", ["cap", "timeout", "stop"])
async def test_a_request_that_waits_for_its_slice_is_answered(event, is_first):
    limits = HttpLimits(connections_max=1, sweep_s=3600, last_call_s=0)
    server = HttpServer(lambda request: request.respond(Response(204)), limits)
    shared = SlicedInput(runtime := FakeRuntime())
    server.wrap = shared.wrap
    await server.start("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.addresses[0])
    if not is_first:
        writer.write(REQUEST)
        await reader.readuntil(b"\r\n\r\n")
    shared.backlog.has_time = False
    writer.write(REQUEST)
    while not shared.backlog._queues:
        await asyncio.sleep(0)
    [connection] = server._connections
    connection.since_s = connection.opened_s = server.loop.time() - 1000
    if event == "cap":
        assert not server._make_room(None)
    elif event == "timeout":
        server._sweep()
    else:
        stopping = asyncio.create_task(server.stop(60))
        for _ in range(10):
            await asyncio.sleep(0)
    runtime.run()
    assert (await reader.readline()).startswith(b"HTTP/1.1 204")
    writer.close()
    await (stopping if event == "stop" else server.stop(0))
