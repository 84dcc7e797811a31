"""Each example of docs/gateway/README.md does what the page says, before aiohttp services."""

import asyncio
import re
import shutil
import ssl
from contextlib import asynccontextmanager

import aiohttp
import pytest

from tests.support import gateway_process
from tests.support.certificates import Certificates
from tests.support.gateway import gateway
from tests.support.http_socket import until
from tests.support.pages import ROOT, blocks_of
from tests.support.web_service import web_service


def example(heading, *services):
    """The file under the heading, with the addresses of `services` in place of its own."""
    section = (ROOT / "docs/gateway/README.md").read_text().partition(f"## {heading}\n")[2]
    urls = iter(each.url for each in services)
    return re.sub(r"https?://[\w-]+:9000", lambda _: next(urls), blocks_of(section)[0].text)


@asynccontextmanager
async def caller_of(config):
    async with (
        gateway(config) as running,
        aiohttp.ClientSession(f"http://127.0.0.1:{running.port}") as caller,
    ):
        yield running, caller


async def seen(caller, target, **headers):
    return await (await caller.get(target, headers=headers)).json()


async def test_hosts_and_paths():
    async with (
        web_service() as users,
        web_service() as site,
        caller_of(example("Hosts and paths", users, site)) as (running, caller),
    ):
        api = await seen(caller, "/api/users/7", Host="api.example")
        other = await seen(caller, "/api/users/7", Host="www.example:8080")
    assert (api["url"], api["target"]) == (users.url, "/v2/users/7")
    assert (f"http://{api['headers']['Host']}", api["headers"]["X-Forwarded-Prefix"]) == (users.url, "/api")
    assert (other["url"], other["target"]) == (site.url, "/api/users/7")
    assert other["headers"]["Host"] == "www.example:8080"
    assert running.calls[0].route == "api.example/api/*"


async def test_parameters_of_pages():
    async with web_service() as users, caller_of(example("Parameters of pages", users)) as (_, caller):
        sections = (await seen(caller, "/profile/7?sort=date"))["sections"].values()
        assert [each["data"]["target"] for each in sections] == ["/users/7", "/orders?user=7&sort=date"]
        assert (await seen(caller, "/profile/7?sort=a&sort=b"))["status"] == 400


async def test_timeout_body_and_headers():
    async with (
        web_service() as reports,
        caller_of(example("Timeout, body and headers", reports)) as (_, caller),
    ):
        answer = await caller.get("/reports/1", headers={"Cookie": "a=b", "x-team": "other"})
        headers = (await answer.json())["headers"]
        assert (headers["X-Team"], {"Cookie", "x-team"} & set(headers)) == ("billing", set())
        assert (answer.headers["Cache-Control"], answer.headers.get("Server")) == ("no-store", None)
        refusal = await caller.post("/reports/1", data=bytes(2**20 + 1), expect100=True)
        assert refusal.status == 413


async def test_health_checks_and_the_breaker():
    async with web_service() as first, web_service() as second:
        config = example("Health checks and the circuit breaker", first, second).replace("5s", "5ms")
        async with caller_of(config) as (running, caller):
            breaker = running.parts.registry.targets[0].breaker
            first.health = 503
            await until(lambda: breaker.is_held)
            assert {(await seen(caller, "/?status=500"))["url"] for _ in range(8)} == {second.url}
            first.health = 200
            await until(lambda: breaker.is_closed)
            assert {(await seen(caller, "/"))["url"] for _ in range(2)} == {first.url, second.url}


@pytest.mark.slow
async def test_the_process_checks_health_from_its_start_and_after_a_reload(tmp_path):
    async def until_reported(service):
        async with asyncio.timeout(20):
            while service.url not in str((await asyncio.to_thread(process.readiness))["warnings"]):
                await asyncio.sleep(0.02)

    async with web_service() as first, web_service() as second, web_service() as third:
        first.health = third.health = 503
        config = example("Health checks and the circuit breaker", first, second).replace("5s", "20ms")
        with gateway_process.gateway(tmp_path, config) as process:
            await until_reported(first)
            process.file.write_text(config.replace(first.url, third.url))
            await until_reported(third)
    assert (
        f"{third.url} fails its health check and gets no requests: it answered 503" in process.err.read_text()
    )


def demanding_a_certificate(authority):
    files = authority.node("payments")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.ca)
    context.load_cert_chain(files.certificate, files.key)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


async def test_tls_to_a_backend_follows_its_files(tmp_path, monkeypatch):
    right, wrong = Certificates(tmp_path / "right"), Certificates(tmp_path / "wrong", "other")
    right.client("gateway")
    wrong.client("gateway")
    monkeypatch.chdir(tmp_path)

    def install(authority, *names):
        for name in names:
            shutil.copy(authority.directory / name, name)

    install(wrong, "ca.crt")
    install(right, "gateway.crt", "gateway.key")
    async with (
        web_service(demanding_a_certificate(right)) as payments,
        caller_of(example("TLS to a backend", payments)) as (running, caller),
    ):

        async def status():
            running.parts.registry.refresh_certificates()
            return (await caller.get("/")).status

        assert await status() == 502
        install(right, "ca.crt")
        install(wrong, "gateway.crt", "gateway.key")
        assert await status() == 502
        install(right, "gateway.crt", "gateway.key")
        running.parts.registry.refresh_certificates()
        (tmp_path / "gateway.key").write_text("half written")
        assert await status() == 200


@pytest.mark.parametrize("is_tls", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_websocket_ends_in_order_when_the_process_stops(tmp_path, is_tls):
    authority = Certificates(tmp_path)
    authority.node("gateway")
    async with web_service(demanding_a_certificate(authority) if is_tls else None) as chat:
        config = example("WebSocket and streams", chat)
        if is_tls:
            files = "certificate: gateway.crt, key: gateway.key"
            config = f"tls: {{{files}}}\n" + config.replace('"]}', f'"], tls: {{ca: ca.crt, {files}}}}}')
        with gateway_process.gateway(tmp_path, config) as process:
            async with aiohttp.ClientSession() as session, asyncio.timeout(20):
                url = f"{'wss' if is_tls else 'ws'}://127.0.0.1:{process.port}/chat"
                socket = await session.ws_connect(url, ssl=ssl.create_default_context(cafile=authority.ca))
                await socket.send_str("hello" * 200_000)
                assert await socket.receive_str() == "hello" * 200_000
                code, message = await asyncio.gather(asyncio.to_thread(process.stop), socket.receive())
                assert (code, message.data, await chat.close_codes.get()) == (0, 1001, 1001)
    assert '"status":101' in process.out.read_text()
    assert "Traceback" not in process.err.read_text()


async def test_sticky_sessions():
    async with (
        web_service() as one,
        web_service() as other,
        caller_of(example("Sticky sessions", one, other)) as (_, caller),
    ):
        first = await caller.get("/socket.io/")
        cookie, url = first.headers["Set-Cookie"].partition(";")[0], (await first.json())["url"]
        assert [(await seen(caller, "/socket.io/", Cookie=cookie))["url"] for _ in range(3)] == [url] * 3
