"""Pages composed from several backends: sections fail independently, and share one time budget."""

import asyncio
import json

import pytest

from tests.support.gateway import backend, gateway
from tests.support.http_socket import get, problem_of, reset, status_of, until

ANN = b'HTTP/1.1 200 OK\r\nContent-Length: 14\r\n\r\n{"name":"ann"}'
LAST = b"Connection: close\r\nAccept-Encoding: gzip\r\nCookie: a=b\r\n"


def page(urls: dict[str, str], sections: str) -> str:
    backends = ", ".join(f"{name}: {{urls: ['{url}']}}" for name, url in urls.items())
    home = f"{{auth: none, budget: 100ms, sections: {{{sections}}}}}"
    return f"backends: {{{backends}}}\npages: {{/home: {home}}}\n"


async def silent(reader, writer):
    await reader.read()


def content_of(received: bytes) -> dict:
    assert status_of(received) == 200
    sections = json.loads(received.partition(b"\r\n\r\n")[2])["sections"]
    assert all(each.pop("ms") >= 0 for each in sections.values())
    return sections


async def test_sections_fail_for_themselves():
    bad = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"
    text = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
    async with backend(ANN) as me, backend(silent) as slow, backend(bad) as gone, backend(text) as plain:
        urls = {"me": me.url, "slow": slow.url, "gone": gone.url, "plain": plain.url}
        sections = (
            "me: {backend: me, path: '/me?x=1', required: true}, news: {backend: gone, path: /n}, "
            "ads: {backend: slow, path: /a, fallback: []}, text: {backend: plain, path: /t, fallback: null}"
        )
        async with gateway(page(urls, sections)) as running:
            began = running.parts.now()
            received = await running.exchange(get("/home", LAST))
            assert running.parts.now() - began < 2, (
                "a silent backend has five times the budget before it times out"
            )
            assert content_of(received) == {
                "me": {"status": "ok", "data": {"name": "ann"}},
                "ads": {"status": "fallback", "data": [], "code": "backend-timeout"},
                "news": {"status": "failed", "data": None, "code": "bad-backend"},
                "text": {"status": "fallback", "data": None, "code": "bad-backend"},
            }
            assert me.requests[0].startswith(b"GET /me?x=1 HTTP/1.1\r\n")
            fields = me.fields()
            assert fields["cookie"] == "a=b"
            assert "accept-encoding" not in fields


async def test_letters_beyond_ascii_in_the_path_of_a_section_are_sent_as_escapes():
    async with backend(ANN) as me:
        sections = "me: {backend: me, path: '/café/a%20b?city=Köln&x=[1]'}"
        async with gateway(page({"me": me.url}, sections)) as running:
            await running.exchange(get("/home", LAST))
            await until(lambda: me.requests)
            assert me.requests[0].startswith(b"GET /caf%C3%A9/a%20b?city=K%C3%B6ln&x=[1] HTTP/1.1\r\n")


async def test_page_fails_with_a_required_section():
    async with backend(silent) as slow, backend(ANN) as me:
        sections = "a: {backend: slow, path: /a, required: true}, b: {backend: me, path: /b}"
        async with gateway(page({"slow": slow.url, "me": me.url}, sections)) as running:
            received = await running.exchange(get("/home", LAST))
            assert status_of(received) == 503
            assert problem_of(received)["sections"] == {"a": "backend-timeout"}


async def trickling(reader, writer):
    """Sends often enough to avoid the connection's timeout, so only the page's budget ends the request."""
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n")
    while True:
        writer.write(b" ")
        await writer.drain()
        await asyncio.sleep(0.005)


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "later"), [(silent, "shed"), (trickling, "backend-timeout")])
async def test_section_over_the_budget_is_no_failure_of_its_backend(answer, later, caplog):
    async with backend(answer) as slow:
        config = page({"slow": slow.url}, "a: {backend: slow, path: /a}")
        async with gateway(config.replace("']}", "'], timeout: 1h, concurrent: 2}")) as running:
            codes = [content_of(await running.exchange(get("/home", LAST)))["a"]["code"] for _ in range(6)]
            assert codes == ["backend-timeout"] + [later] * 5
            assert not any(each.breaker.failures for each in running.parts.registry.targets)
    assert "section a of GET /home failed request test-1: it missed the page's budget of 0.1 s" in caplog.text


async def test_section_over_the_timeout_of_its_backend_opens_the_breaker():
    async with backend(silent) as slow:
        config = page({"slow": slow.url}, "a: {backend: slow, path: /a}")
        async with gateway(config.replace("']}", "'], timeout: 200ms, breaker: {failures: 1}}")) as running:
            assert content_of(await running.exchange(get("/home", LAST)))["a"]["code"] == "backend-timeout"
            [own] = running.parts.registry.section_backends["/home", "a"].targets
            await until(lambda: not own.breaker.is_closed)
            assert content_of(await running.exchange(get("/home", LAST)))["a"]["code"] == "circuit-open"


@pytest.mark.parametrize(
    ("answer", "data"),
    [
        (b"HTTP/1.1 204 No Content\r\n\r\n", None),
        (b"HTTP/1.1 205 Reset Content\r\nContent-Length: 0\r\n\r\n", None),
        (ANN.replace(b"200 OK", b"202 Accepted"), {"name": "ann"}),
        (ANN.replace(b"200 OK", b"203 From A Cache"), {"name": "ann"}),
    ],
)
async def test_section_succeeds_with_other_statuses_than_200(answer, data):
    async with backend(answer) as me:
        config = page({"me": me.url}, "a: {backend: me, path: /a, required: true}")
        async with gateway(config.replace("100ms", "60s")) as running:
            received = await running.exchange(get("/home", LAST))
            assert content_of(received) == {"a": {"status": "ok", "data": data}}


async def test_caller_who_leaves_ends_all_sections():
    async with backend(silent) as slow:
        config = page({"slow": slow.url}, "a: {backend: slow, path: /a}, b: {backend: slow, path: /b}")
        async with gateway(config.replace("100ms", "60s")) as running:
            _, writer = await running.connect()
            writer.write(get("/home"))
            await until(lambda: len(slow.requests) == 2)
            reset(writer)
            await until(lambda: len(running.calls) == 1)
            await until(lambda: running.parts.registry.targets[0].connection_count == 0)
            assert not any(each.breaker.failures for each in running.parts.registry.targets)


@pytest.mark.parametrize("target", ["/home/", "/home"])
async def test_page_has_one_method(target):
    async with backend(ANN) as me, gateway(page({"me": me.url}, "a: {backend: me, path: /a}")) as running:
        received = await running.exchange(get(target, LAST).replace(b"GET", b"PUT"))
        assert status_of(received) == 405
        assert b"Allow: GET, HEAD\r\n" in received


async def test_section_whose_answer_is_cut_fails_even_if_its_beginning_is_json():
    async def cut(reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n12\r\n")
        writer.close()

    async with backend(cut) as me:
        config = page({"me": me.url}, "a: {backend: me, path: /a}")
        async with gateway(config.replace("100ms", "60s")) as running:
            assert content_of(await running.exchange(get("/home", LAST)))["a"]["status"] == "failed"


@pytest.mark.parametrize(
    ("sent", "passed_on"),
    [
        *((each, each) for each in (rb'"\ud83c."', rb'{"\udf89":1}', b"1e999", b"9" * 5000)),
        (b"\xef\xbb\xbf[1]", b"[1]"),
        (b'"K\xf6ln"', '"K\ufffdln"'.encode()),
        *((each, b"null") for each in (b"", b"NaN", b"[-Infinity]", b'1,"a":2', b'"\n"', b"[" * 100_000)),
    ],
    ids=lambda each: ascii(each[:12]),
)
async def test_section_may_be_any_json_that_browsers_read(sent, passed_on):
    async with backend(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(sent), sent)) as me:
        config = page({"me": me.url}, "a: {backend: me, path: /a}")
        async with gateway(config.replace("100ms", "60s")) as running:
            assert b'"data":%b,' % passed_on in await running.exchange(get("/home", LAST))
