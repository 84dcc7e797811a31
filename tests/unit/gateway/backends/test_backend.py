"""Backends: choosing a URL, the circuit breaker, the limit on concurrent requests, and their log lines."""

import asyncio
import logging

import pytest

from kvstore.gateway.backends.connection import BackendConnection
from kvstore.gateway.monitoring.metrics import GatewayMetrics
from kvstore.gateway.steps.body import BodyHolder
from tests.support.gateway import OK, backend, dead_port, gateway, to
from tests.support.http_socket import get, post_of, problem_of, read_answer, status_of, until

LAST = get(more=b"Connection: close\r\n")
BAD = b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"
CHUNKS = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n"
EVENTS = CHUNKS.replace(b"OK\r\n", b"OK\r\nContent-Type: text/event-stream\r\n")
HALF = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nhi"


def quiet_after(begun: bytes):
    async def answer(reader, writer):
        writer.write(begun)
        await reader.read()

    return answer


def closing_after(begun: bytes):
    async def answer(reader, writer):
        writer.write(begun)
        writer.close()

    return answer


async def listen(running) -> tuple[int, asyncio.StreamWriter]:
    """Return the status of a response whose body is still being streamed."""
    reader, writer = await running.connect()
    writer.write(get())
    return status_of(await reader.readuntil(b"\r\n\r\n")), writer


def breaker_of(running):
    return running.parts.registry.targets[0].breaker


# --- the choice of a URL --------------------------------------------------------------------------


async def test_sequential_requests_take_turns_at_the_urls_that_work():
    async with backend() as one, backend() as other:
        with dead_port() as port:
            async with gateway(to(one.url, f"http://127.0.0.1:{port}", other.url)) as running:
                assert {status_of(await running.exchange(LAST)) for _ in range(20)} == {200}
        assert (len(one.requests), len(other.requests)) == (10, 10)


@pytest.mark.slow
async def test_retry_prefers_a_busy_url_to_one_that_has_just_failed():
    async with backend(quiet_after(CHUNKS), OK) as busy:
        with dead_port() as one, dead_port() as other:
            config = to(f"http://127.0.0.1:{one}", f"http://127.0.0.1:{other}", busy.url, more="timeout: 1h")
            async with gateway(config) as running:
                _, listener = await listen(running)
                assert status_of(await running.exchange(LAST)) == 200
                listener.close()


# --- the breaker ----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["__init__", "send"], ids=["connecting", "sending"])
async def test_long_turn_of_the_gateways_own_loop_is_no_timeout(monkeypatch, name):
    loop = asyncio.get_running_loop()

    def stalling(method):
        def stall(*arguments, **keywords):
            result, time = method(*arguments, **keywords), loop.time
            monkeypatch.setattr(loop, "time", lambda: time() + 2.1)
            return result

        return stall

    monkeypatch.setattr(BackendConnection, name, stalling(getattr(BackendConnection, name)))
    async with backend() as behind, gateway(to(behind.url, more="timeout: 2s")) as running:
        assert status_of(await running.exchange(LAST)) == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "route", "failures"),
    [
        (quiet_after(CHUNKS), "", 0),
        (quiet_after(HALF), "streams: 5", 0),
        (closing_after(EVENTS), "", 0),
        (closing_after(CHUNKS), "streams: 5", 0),
        (quiet_after(HALF), "", 2),
        (closing_after(CHUNKS), "", 2),
        (quiet_after(CHUNKS.replace(b"200", b"500")), "streams: 5", 2),
    ],
    ids=["quiet", "quiet route", "broken events", "broken route", "stalled", "broken", "stream of a 5xx"],
)
async def test_streams_are_rated_by_their_head_and_other_answers_by_their_end(answer, route, failures):
    async with (
        backend(answer) as behind,
        gateway(to(behind.url, more="timeout: 200ms", route=route)) as running,
    ):
        for _ in range(2):
            await running.exchange(LAST)
        assert breaker_of(running).failures == failures


@pytest.mark.slow
@pytest.mark.parametrize("begun", [EVENTS, CHUNKS, HALF])
async def test_head_of_a_probe_closes_the_breaker(begun):
    more = "timeout: 1h, breaker: {failures: 1, open: 10ms}"
    async with backend(BAD, quiet_after(begun)) as behind, gateway(to(behind.url, more=more)) as running:
        await running.exchange(LAST)
        await until(lambda: not breaker_of(running).wait_s(running.parts.now()))
        status, listener = await listen(running)
        assert (status, breaker_of(running).is_closed) == (200, True)
        listener.close()


async def test_long_poll_as_the_probe_holds_the_next_one_back_for_one_open_period():
    async with gateway(to("http://127.0.0.1:1", more="timeout: 1h, breaker: {failures: 1}")) as running:
        breaker = breaker_of(running)
        breaker.fail(0)
        breaker.begin(10)
        assert breaker.wait_s(10) == 10


async def test_backend_that_hangs_up_on_an_upload_has_not_failed():
    async with (
        backend(closing_after(b"")) as behind,
        gateway(to(behind.url), bodies=BodyHolder(10)) as running,
    ):
        assert status_of(await running.exchange(post_of(1000) + b"x" * 100)) == 502
        assert breaker_of(running).failures == 0


# --- places ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("begun", [b"", EVENTS], ids=["before the head", "in a stream"])
async def test_caller_who_closed_gives_its_place_to_the_next(begun):
    config = to("URL", more="timeout: 1h, concurrent: 1")
    async with (
        backend(quiet_after(begun), OK) as behind,
        gateway(config.replace("URL", behind.url)) as running,
    ):
        reader, writer = await running.connect()
        writer.write(get())
        await until(lambda: len(behind.requests) == 1)
        if begun:
            await reader.readuntil(b"hi\r\n")
        writer.close()
        await writer.wait_closed()
        assert status_of(await running.exchange(LAST)) == 200
        assert [each.code for each in running.calls] == ["caller-gone", ""]


@pytest.mark.parametrize("silence", ["200ms", "1h"])
async def test_caller_who_closed_is_given_up_and_is_no_failure(silence, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.steps.proxy.HALF_CLOSED_S", 0.3, raising=False)
    async with (
        backend(quiet_after(b"")) as behind,
        gateway(to(behind.url, more=f"timeout: {silence}")) as running,
    ):
        assert status_of(await running.exchange(get(), half_close=True)) == 499
        assert breaker_of(running).failures == 0
        assert running.parts.registry.targets[0].connection_count == 0


async def test_caller_who_only_half_closed_gets_its_answer():
    async def slowly(reader, writer):
        for piece in (HALF, b"ho"):
            await asyncio.sleep(0.05)
            writer.write(piece)

    async with backend(slowly) as behind, gateway(to(behind.url)) as running:
        assert (await running.exchange(get(), half_close=True)).endswith(b"\r\n\r\nhiho")


@pytest.mark.slow
async def test_running_streams_count_after_a_reload_and_in_the_metrics():
    async with backend(quiet_after(EVENTS)) as behind:
        config = to(behind.url, more="timeout: 1h", route="streams: 1")
        async with gateway(config) as running:
            listeners = [await listen(running)]
            running.reconfigure(config)
            listeners.append(await listen(running))
            running.reconfigure(config.replace("streams: 1", "streams: 2"))
            listeners += [await listen(running), await listen(running)]
            assert [status for status, _ in listeners] == [200, 503, 200, 503]
            metrics = GatewayMetrics()
            metrics.show(running.parts.registry)
            assert (metrics.running.of("b").value, metrics.shed.of("b").value) == (2, 2)
            for _, writer in listeners:
                writer.close()


async def test_reload_keeps_the_counts_of_the_address_limit():
    async with backend() as behind:
        config = to(behind.url) + "address_limit: 1/hour\n"
        async with gateway(config) as running:
            statuses = []
            for each in (config, config, config.replace("1/hour", "2/hour")):
                running.reconfigure(each)
                statuses.append(status_of(await running.exchange(LAST)))
            assert statuses == [200, 429, 200]


# --- the log --------------------------------------------------------------------------------------


async def test_reason_of_a_failure_goes_to_the_log_and_not_to_the_caller(caplog):
    with dead_port() as port:
        async with gateway(to(f"http://127.0.0.1:{port}")) as running:
            answers = [await running.exchange(LAST) for _ in range(20)]
    detail = problem_of(answers[0])["detail"]
    assert detail == "the backend gave no valid answer; the gateway's log has the reason"
    first, opened = caplog.messages
    assert first.startswith(
        f"http://127.0.0.1:{port} failed request test-1 for backend b: it cannot be reached"
    )
    assert opened.startswith(f"the breaker of http://127.0.0.1:{port} is open after 5 failures in a row")


async def test_log_says_when_a_breaker_opens_and_closes(caplog):
    caplog.set_level(logging.INFO, "kvstore.gateway")
    more = "breaker: {failures: 1, open: 10ms}"
    async with backend(BAD, OK) as behind, gateway(to(behind.url, more=more)) as running:
        reader, writer = await running.connect()
        for _ in range(2):
            await until(lambda: not breaker_of(running).wait_s(running.parts.now()))
            writer.write(get())
            await read_answer(reader)
        writer.close()
    assert [each.rpartition(": ")[2] for each in caplog.messages] == [
        "it answered 500",
        "its breaker is closed",
    ]
