"""The gateway's budget of open files."""

import asyncio
import resource
import socket
import subprocess
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from kvstore.client.transport.exchange import Request, Send
from kvstore.gateway.backends.files import STORE_FILES, FileBudget
from kvstore.gateway.store import Store
from tests.support import gateway_process
from tests.support.gateway import OK, backend, gateway, to
from tests.support.http_socket import get, put, read_answer, status_of, until

UPGRADE = b"Upgrade: websocket\r\nConnection: Upgrade\r\n"
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE + b"Sec-WebSocket-Accept: x\r\n\r\n"
TOUCHY = "timeout: 1h, breaker: {failures: 1, open: 1h}, health: {path: /up, interval: 10ms, failures: 1}"


@pytest.mark.parametrize(("limit", "callers"), [(256, 156), (1024, 732), (4096, 3096), (17_000, 16_000)])
def test_budget_scales_with_the_limit(limit, callers):
    assert FileBudget(limit).left_for_callers() == callers


@pytest.mark.parametrize(("answer", "kept"), [(OK, 1), (b"nonsense\r\n\r\n", 0)])
async def test_both_files_of_an_upload_are_counted_and_given_back(answer, kept):
    counts = []

    async def count(reader, writer):
        await reader.readexactly(20_000)
        counts.append(files.backend_count)
        writer.write(answer)

    async with backend(count) as behind, gateway(to(behind.url)) as running:
        files = running.parts.registry.resources.files
        await running.exchange(put(bytes(20_000), b"Connection: close\r\n"))
        await until(lambda: files.backend_count == kept)
    assert (counts, files.backend_count) == ([2], 0)


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [1, 400])
async def test_websockets_leave_files_for_the_admin_port_and_open_no_breaker(tmp_path, monkeypatch, at_once):
    async def answer(reader, writer):
        writer.write(OK if behind.requests[-1].startswith(b"GET /up") else SWITCH)

    async def handshake():
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", running.port)
            callers.enter_context(closing(writer)).write(get("/", UPGRADE))
            return status_of(await reader.readuntil(b"\r\n\r\n"))
        except ConnectionError, asyncio.IncompleteReadError:
            return 503  # dropped for a newer connection

    start = subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", lambda run, **how: start(["prlimit", "-n256", *run], **how))
    async with backend(answer) as behind:
        config = to(behind.url, more=TOUCHY, route="streams: 1000")
        with gateway_process.gateway(tmp_path, config) as running, ExitStack() as callers:
            statuses = Counter()
            for _ in range(400 // at_once):
                statuses.update(await asyncio.gather(*(handshake() for _ in range(at_once))))
                assert running.admin("/livez")[0] == 200
            assert statuses.keys() == {101, 503}
            assert 40 <= statuses[101] <= 104
            assert "ERROR" not in running.err.read_text().upper()


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_file_that_the_system_refuses_opens_no_breaker(tmp_path, host):
    async def ask(path):
        writer.write(get(path))
        return (await read_answer(reader))[0]

    async with backend() as behind:
        config = to(f"http://{host}:{behind.port}", more="timeout: 1h, breaker: {failures: 1, open: 1h}")
        with gateway_process.gateway(tmp_path, config) as running:
            reader, writer = await asyncio.open_connection("127.0.0.1", running.port)
            assert await ask("/..") == 400
            limits = resource.prlimit(running.process.pid, resource.RLIMIT_NOFILE)
            resource.prlimit(running.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
            assert await ask("/") == 503
            resource.prlimit(running.process.pid, resource.RLIMIT_NOFILE, limits)
            assert await ask("/") == 200
            writer.close()


def test_a_request_gets_the_file_of_an_idle_caller():
    files = FileBudget(1024)
    files.count_callers, files.try_drop_idle_caller = lambda: 976, [False, True].pop
    files.take()
    with pytest.raises(OSError, match="ulimit"):
        files.take()


@pytest.mark.parametrize("free_count", [0, 20])
async def test_a_store_that_hangs_takes_its_own_files_and_half_of_the_free_ones(free_count):
    files = FileBudget(1024)
    files.count_callers = lambda: 976 - STORE_FILES - free_count
    with socket.create_server(("127.0.0.1", 0), backlog=200) as node:
        address = "{}:{}".format(*node.getsockname())
        store = Store([address])
        store.draw_on(files)
        send = Send(address, Request("GET", "/", {}, b""), 3600)
        calls = [asyncio.create_task(store.kv._driver.connections.exchange(send)) for _ in range(100)]
        open_count = STORE_FILES + free_count // 2
        assert all("ulimit" in each.detail for each in await asyncio.gather(*calls[open_count:]))
        await until(lambda: files.count_store() == open_count)
        for _ in range(free_count // 2):
            files.take()
        with pytest.raises(OSError, match="ulimit"):
            files.take()
        await store.close()
        await asyncio.wait(calls)
