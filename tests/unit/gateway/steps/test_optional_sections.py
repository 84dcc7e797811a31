"""An optional section fails alone: its page, and the routes to its backend, go on."""

import asyncio
import json
import struct
from contextlib import asynccontextmanager
from socket import SO_LINGER, SOL_SOCKET

import pytest

from kvstore.gateway.monitoring.metrics import GatewayMetrics
from tests.support.gateway import backend, dead_port, gateway, to
from tests.support.http_socket import get, problem_of, status_of, until

GOOD = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"
BAD = GOOD.replace(b"200 OK", b"500 Error")
PAGES = """
auth: none
pages:
  /home:
    budget: 60s
    sections: {ads: {backend: b, path: /top, fallback: []}, me: {backend: b, path: /me, required: true}}
  /extra: {budget: 60s, sections: {news: {backend: b, path: /news}}}
"""


@asynccontextmanager
async def site(answers: dict[str, bytes], more: str = "breaker: {failures: 1, open: 1h}"):
    """A gateway before one service, which answers `GOOD` unless `answers` has the path."""
    writers = []

    async def by_path(reader, writer):
        writers.append(writer)
        writer.write(answers.get(service.requests[-1].split()[1].decode(), GOOD))

    async with backend(by_path) as service:
        config = to(service.url, more=f"timeout: 1h, {more}") + PAGES
        async with gateway(config) as running:
            running.service, running.config, running.writers = service, config, writers
            yield running


async def ask(running, path: str) -> bytes:
    return await running.exchange(get(path, b"Connection: close\r\n"))


async def codes(running, path: str) -> dict[str, str]:
    """The error codes of a page's failed sections."""
    received = await ask(running, path)
    assert status_of(received) == 200
    sections = json.loads(received.partition(b"\r\n\r\n")[2])["sections"]
    return {name: each["code"] for name, each in sections.items() if "code" in each}


async def test_its_failures_open_only_its_own_breaker_which_the_metrics_show():
    async with site({"/top": BAD}) as running:
        assert await codes(running, "/home") == {"ads": "bad-backend"}
        assert await codes(running, "/home") == {"ads": "circuit-open"}
        assert await codes(running, "/extra") == {}
        assert status_of(await ask(running, "/other")) == 200
        metrics, url = GatewayMetrics(), running.service.url
        metrics.show(running.parts.registry)
        assert {
            f'kvgateway_backend_open{{backend="b",url="{url}"}} 0.0',
            f'kvgateway_backend_open{{backend="b",page="/home",section="ads",url="{url}"}} 1.0',
        } < set(metrics.exposition().decode().splitlines())


async def test_a_reload_keeps_its_breaker_unless_its_path_changes():
    async with site({"/top": BAD}) as running:
        await codes(running, "/home")
        running.reconfigure(running.config)
        assert await codes(running, "/home") == {"ads": "circuit-open"}
        running.reconfigure(running.config.replace("/top", "/best"))
        assert await codes(running, "/home") == {}


async def test_a_required_section_opens_the_breaker_for_all():
    async with site({"/me": BAD}) as running:
        assert status_of(await ask(running, "/home")) == 503
        assert problem_of(await ask(running, "/other"))["code"] == "circuit-open"
        assert await codes(running, "/extra") == {"news": "circuit-open"}


async def test_its_failure_to_connect_counts_for_the_url():
    with dead_port() as port:
        config = to(f"http://127.0.0.1:{port}", more="breaker: {failures: 1, open: 1h}") + PAGES
        async with gateway(config) as running:
            assert await codes(running, "/extra") == {"news": "bad-backend"}
            assert problem_of(await ask(running, "/other"))["code"] == "circuit-open"


async def test_it_leaves_the_urls_probe_to_others_but_its_success_closes_the_breaker():
    answers = {"/news": BAD}
    async with site(answers, "breaker: {failures: 2, open: 1h}") as running:
        breaker, now_s = running.parts.registry.targets[0].breaker, running.parts.now()
        for _ in range(2):
            breaker.fail(now_s - 3601)
        assert await codes(running, "/extra") == {"news": "bad-backend"}
        assert (breaker.is_closed, breaker.wait_s(now_s)) == (False, 0)
        answers.clear()
        assert await codes(running, "/extra") == {}
        assert breaker.is_closed


async def test_no_other_request_gets_a_connection_that_it_may_have_broken():
    async with site({}) as running:
        for path in ("/extra", "/other") * 2:
            await ask(running, path)
        assert running.service.connections == running.parts.registry.targets[0].connection_count == 2


@pytest.mark.parametrize("begun", [b"", GOOD[:-1]])
@pytest.mark.parametrize("path", ["/home", "/other"])
async def test_it_yields_its_slot_to_a_required_request(path, begun):
    async with site({"/news": begun}, "concurrent: 1") as running:
        hanging = asyncio.create_task(codes(running, "/extra"))
        await until(lambda: running.service.requests)
        assert await codes(running, "/extra") == {"news": "shed"}
        assert not hanging.done()
        assert status_of(await ask(running, path)) == 200
        assert await hanging == {"news": "shed"}
        assert running.parts.registry.upstreams["b"].shedder.running == 0
        assert not any(each.breaker.failures for each in running.parts.registry.targets)


async def test_it_does_not_take_the_slot_of_a_caller_that_has_half_closed():
    async with site({"/other": b""}, "concurrent: 1") as running:
        _, writer = await running.connect()
        writer.write(get("/other"))
        writer.write_eof()
        await until(lambda: running.service.requests)
        assert await codes(running, "/extra") == {"news": "shed"}
        writer.close()


async def test_its_late_requests_leave_half_of_the_slots_to_others():
    async with site({"/news": b""}, "concurrent: 4") as running:
        running.reconfigure(running.config.replace("{budget: 60s", "{budget: 10ms"))
        found = [(await codes(running, "/extra"))["news"] for _ in range(4)]
        assert found == ["backend-timeout", "backend-timeout", "shed", "shed"]
        assert await codes(running, "/home") == {}
        running.reconfigure(running.config)
        assert await codes(running, "/extra") == {"news": "shed"}


async def test_once_late_it_gets_half_of_the_slots_until_it_answers_in_time():
    answers = {"/news": GOOD[:-1]}
    async with site(answers, "concurrent: 4") as running:
        shedder = running.parts.registry.upstreams["b"].shedder

        async def slots_of_a_crowd() -> int:
            shed_count = shedder.shed_count
            writers = [(await running.connect())[1] for _ in range(4)]
            for writer in writers:
                writer.write(get("/extra"))
            await until(lambda: shedder.running + shedder.shed_count - shed_count == 4)
            count = shedder.running
            for writer in writers:
                writer.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
                writer.close()
            await until(lambda: not shedder.running)
            return count

        running.reconfigure(running.config.replace("{budget: 60s", "{budget: 10ms"))
        assert await codes(running, "/extra") == {"news": "backend-timeout"}
        await until(lambda: not shedder.running)
        running.reconfigure(running.config)
        answers["/news"] = b""
        assert [await slots_of_a_crowd() for _ in range(2)] == [2, 2]
        answers["/news"] = GOOD
        assert await codes(running, "/extra") == {}
        answers["/news"] = b""
        assert await slots_of_a_crowd() == 4


@pytest.mark.parametrize("is_late", [False, True])
async def test_displaced_it_pauses_for_as_long_as_a_worker_is_busy_with_its_late_request(is_late):
    answers = {"/news": b""}
    async with site(answers, "concurrent: 1") as running:
        shedder = running.parts.registry.upstreams["b"].shedder
        running.reconfigure(running.config.replace("{budget: 60s", "{budget: 100ms"))
        page = asyncio.create_task(codes(running, "/extra"))
        await until(lambda: running.writers and (page.done() or not is_late))
        assert status_of(await ask(running, "/other")) == 200
        await until(lambda: page.done() and shedder._slow)
        running.reconfigure(running.config)
        answers.clear()
        assert (await codes(running, "/extra"), shedder.running) == ({"news": "shed"}, 0)
        running.writers[0].write(GOOD)
        await until(lambda: not shedder._displaced)
        assert (await codes(running, "/extra"), shedder.running) == ({}, 0)


async def test_if_it_was_never_late_it_does_not_pause_and_few_displaced_requests_stay_open():
    answers = {"/news": b"", "/me": b""}
    async with site(answers, "concurrent: 1") as running:
        for count in (1, 3, 5):
            hanging = asyncio.create_task(codes(running, "/extra"))
            await until(lambda count=count: len(running.service.requests) == count)
            await ask(running, "/other")
            assert await hanging == {"news": "shed"}
        assert running.parts.registry.targets[0].running == 1
        running.reconfigure(running.config.replace(" budget: 60s", " budget: 10ms"))
        assert [status_of(await ask(running, path)) for path in ("/home", "/other")] == [503, 200]
        answers.clear()
        assert await codes(running, "/extra") == {}


async def test_it_avoids_a_url_that_is_busy_with_other_requests():
    async with backend(b"") as busy, backend(GOOD) as idle:
        config = to(busy.url, idle.url, more="timeout: 1h") + PAGES
        async with gateway(config) as running:
            _, writer = await running.connect()
            writer.write(get("/other"))
            await until(lambda: busy.requests)
            assert [await codes(running, "/extra") for _ in range(3)] == [{}] * 3
            writer.close()


async def test_a_recovered_health_check_closes_its_breaker():
    answers = {"/news": BAD}
    async with site(
        answers, "breaker: {failures: 1, open: 1h}, health: {path: /up, interval: 100ms}"
    ) as running:
        assert await codes(running, "/extra") == {"news": "bad-backend"}
        breaker, answers["/up"] = running.parts.registry.targets[0].breaker, BAD
        await until(lambda: breaker.is_held)
        answers.clear()
        await until(lambda: breaker.is_closed)
        assert await codes(running, "/extra") == {}
