"""Proxying of requests and responses, on real connections."""

import asyncio
import json
import ssl

import pytest
import trustme

from kvstore.gateway.steps.body import BodyHolder
from tests.support.gateway import OK, backend, dead_port, gateway, read_body, to
from tests.support.http_socket import (
    HOST,
    get,
    post_of,
    problem_of,
    put,
    read_answer,
    reset,
    status_of,
    until,
)


async def test_request_and_answer_pass_whole():
    answer = b"HTTP/1.1 201 Made\r\nX-A: 1\r\nSet-Cookie: a\r\nSet-Cookie: b\r\nContent-Length: 3\r\n\r\nabc"
    async with backend(answer) as behind, gateway(to(behind.url)) as running:
        sent = put(b"hello", b"X-B: 2\r\nCookie: c=d\r\n", "/x/%7Ey?q=%2F&r")
        received = await running.exchange(sent.replace(HOST, HOST + b"Connection: close\r\n"))
        head, _, body = received.partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 201 Made\r\n")
        assert head.count(b"Set-Cookie: ") == 2
        assert b"X-A: 1\r\n" in head
        assert body == b"abc"
        assert behind.requests[0].startswith(b"PUT /x/~y?q=%2F&r HTTP/1.1\r\n")
        fields = behind.fields()
        assert (fields["x-b"], fields["cookie"], fields["host"]) == ("2", "c=d", behind.url[7:])
        assert fields["x-forwarded-for"] == "127.0.0.1"
        assert (fields["x-forwarded-host"], fields["x-forwarded-proto"]) == ("x", "http")
        assert fields["via"] == "1.1 kvgateway-test"
        assert f"X-Request-Id: {fields['x-request-id']}".encode() in head
        assert behind.body() == b"hello"


async def test_connections_are_kept_on_both_sides():
    async with backend() as behind, gateway(to(behind.url)) as running:
        reader, writer = await running.connect()
        for _ in range(20):
            writer.write(get())
            assert (await read_answer(reader))[2] == b"ok"
        writer.close()
        assert behind.connections == 1


@pytest.mark.parametrize(
    ("answer", "body"),
    [
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n", b"abcde"),
        (b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nabcde", b"abcde"),
        (b"HTTP/1.0 200 OK\r\nConnection: close\r\n\r\nabcde", b"abcde"),
        (b"HTTP/1.1 204 No Content\r\n\r\n", b""),
        (b'HTTP/1.1 304 Not Modified\r\nETag: "a"\r\n\r\n', b""),
    ],
)
async def test_every_framing_of_an_answer(answer, body):
    async with backend(answer) as behind, gateway(to(behind.url)) as running:
        reader, writer = await running.connect()
        for _ in range(2):
            writer.write(get())
            assert (await read_answer(reader))[2] == body
        writer.close()


async def test_head_has_the_length_and_no_body():
    answer = b"HTTP/1.1 200 OK\r\nContent-Length: 5000\r\n\r\n"
    async with backend(answer) as behind, gateway(to(behind.url)) as running:
        received = await running.exchange(b"HEAD / HTTP/1.1\r\n" + HOST + b"Connection: close\r\n\r\n")
        assert b"Content-Length: 5000\r\n" in received
        assert received.endswith(b"\r\n\r\n")


async def test_interim_answers_pass_and_100_does_not():
    answer = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK
    async with backend(answer) as behind, gateway(to(behind.url)) as running:
        received = await running.exchange(get(more=b"Connection: close\r\n"))
        assert received.startswith(b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\n")


async def test_answer_streams_at_the_pace_of_its_reader():
    size, written = 50_000_000, 0

    async def large(reader, writer):
        nonlocal written
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
        while written < size:
            writer.write(b"x" * 100_000)
            written += 100_000
            await writer.drain()

    async with backend(large) as behind, gateway(to(behind.url)) as running:
        reader, writer = await asyncio.open_connection("127.0.0.1", running.port, limit=1000)
        writer.write(get())
        await reader.readuntil(b"\r\n\r\n")
        before = -1
        while written != before:
            before = written
            await asyncio.sleep(0.05)
        assert written < size / 2
        left = size
        while left:
            left -= len(await reader.read(1_000_000))
        writer.close()


async def test_large_upload_streams_and_small_one_is_held():
    async with backend() as behind, gateway(to(behind.url), bodies=BodyHolder(100_000)) as running:
        reader, writer = await running.connect()
        for size in (90_000, 3_000_000):
            writer.write(post_of(size) + b"x" * (size // 2))
            await asyncio.sleep(0.05)
            assert len(behind.requests) == (0 if size == 90_000 else 2)
            writer.write(b"x" * (size // 2))
            assert (await read_answer(reader))[0] == 200
            assert len(behind.body()) == size
            assert behind.fields()["content-length"] == str(size)
        writer.write(b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n")
        for _ in range(20):
            writer.write(b"2710\r\n" + b"y" * 10_000 + b"\r\n")
            await asyncio.sleep(0.001)
        writer.write(b"0\r\n\r\n")
        assert (await read_answer(reader))[0] == 200
        assert behind.body() == b"y" * 200_000
        assert behind.fields()["transfer-encoding"] == "chunked"
        writer.close()


async def test_refused_before_the_body_is_asked_for():
    async with backend() as behind, gateway(to(behind.url)) as running:
        sent = post_of(1000, b"Expect: 100-continue\r\n", "/a//b")
        received = await running.exchange(sent)
        assert status_of(received) == 400
        assert not behind.requests


async def test_answer_before_the_end_of_the_upload():
    async def early(reader, writer):
        writer.write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno")
        await writer.drain()
        await read_body({"content-length": "1000000"}, reader)

    async with backend(early) as behind, gateway(to(behind.url), bodies=BodyHolder(1000)) as running:
        received = await running.exchange(post_of(1_000_000) + b"x" * 500_000)
        assert status_of(received) == 413
        assert received.endswith(b"no")


async def test_answer_that_breaks_off_is_seen_to():
    halves = [
        b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\nConnection: close\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n3\r\nabc\r\n",
    ]
    async with backend(*halves) as behind, gateway(to(behind.url)) as running:
        received = await running.exchange(get())
        assert b"Content-Length: 10\r\n" in received
        assert received.endswith(b"\r\n\r\nabc")
        received = await running.exchange(get())
        assert received.endswith(b"3\r\nabc\r\n")
        assert [each.code for each in running.calls] == ["bad-backend"] * 2


async def test_caller_who_leaves_ends_the_request_and_is_no_failure():
    left = asyncio.Event()

    async def wait(reader, writer):
        await reader.read()
        left.set()

    async with backend(wait) as behind, gateway(to(behind.url)) as running:
        for _ in range(6):
            left.clear()
            _, writer = await running.connect()
            writer.write(get())
            await until(lambda: len(running.calls) < len(behind.requests))
            reset(writer)
            async with asyncio.timeout(5):
                await left.wait()
        await until(lambda: len(running.calls) == 6)
        assert {(each.status, each.code) for each in running.calls} == {(499, "caller-gone")}
        assert running.parts.registry.targets[0].breaker.is_closed


@pytest.mark.parametrize(
    "answer",
    [
        b"nonsense\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX: a\x00b\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\nConnection: upgrade\r\n\r\n",
        b"HTTP/1.1 200 OK\nA: b\n\nHTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
    ],
)
async def test_malformed_answer_is_a_bad_backend(answer):
    async with backend(answer) as behind, gateway(to(behind.url)) as running:
        received = await running.exchange(post_of(0, b"Connection: close\r\n"))
        assert status_of(received) == 502
        assert problem_of(received)["code"] == "bad-backend"


async def test_silent_backend_times_out():
    async def silent(reader, writer):
        await reader.read()

    config = to("URL", more="timeout: 50ms")
    async with backend(silent) as behind, gateway(config.replace("URL", behind.url)) as running:
        received = await running.exchange(get(more=b"Connection: close\r\n"))
        assert status_of(received) == 504
        assert problem_of(received)["code"] == "backend-timeout"
        assert len(behind.requests) == 1


async def test_post_is_never_sent_twice_and_get_is_once_more():
    async def hang_up(reader, writer):
        writer.close()

    async with backend(OK, hang_up, OK, hang_up, OK) as behind, gateway(to(behind.url)) as running:
        reader, writer = await running.connect()
        for _ in range(2):  # the second request reuses a connection that breaks
            writer.write(get())
            assert (await read_answer(reader))[0] == 200
        assert len(behind.requests) == 3
        writer.write(post_of(0))
        assert (await read_answer(reader))[0] == 502
        assert len(behind.requests) == 4
        writer.close()


async def test_unreachable_url_is_passed_over():
    async with backend() as behind:
        with dead_port() as port:
            urls = (f"http://127.0.0.1:{port}", behind.url)
            async with gateway(to(*urls, more="breaker: {failures: 2}")) as running:
                reader, writer = await running.connect()
                for _ in range(10):
                    writer.write(post_of(2) + b"ab")
                    assert (await read_answer(reader))[0] == 200
                writer.close()
                assert [each.breaker.is_closed for each in running.parts.registry.targets] == [False, True]


async def test_breaker_opens_after_failures_and_closes_after_a_probe():
    bad = b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"
    more = "breaker: {failures: 3, open: 100ms}"
    async with backend(bad, bad, bad, OK) as behind, gateway(to(behind.url, more=more)) as running:
        reader, writer = await running.connect()
        statuses = []
        for _ in range(5):
            writer.write(get())
            status, headers, _ = await read_answer(reader)
            statuses.append(status)
        assert statuses == [500, 500, 500, 503, 503]
        assert headers["retry-after"] == "1"
        assert [each.code for each in running.calls[-2:]] == ["circuit-open"] * 2
        await asyncio.sleep(0.11)
        writer.write(get() * 3)  # concurrent requests, one of which is the probe
        assert [(await read_answer(reader))[0] for _ in range(3)] == [200, 503, 503]
        writer.write(get())
        assert (await read_answer(reader))[0] == 200
        writer.close()


async def test_too_many_at_once_are_shed_and_no_failure():
    release = asyncio.Event()

    async def wait(reader, writer):
        await release.wait()
        writer.write(OK)

    last = get(more=b"Connection: close\r\n")
    async with backend(wait) as behind, gateway(to(behind.url, more="concurrent: 2")) as running:
        first = [asyncio.ensure_future(running.exchange(last)) for _ in range(2)]
        await until(lambda: len(behind.requests) == 2)
        shed = await running.exchange(last)
        assert (status_of(shed), problem_of(shed)["code"]) == (503, "shed")
        release.set()
        assert [status_of(await each) for each in first] == [200, 200]
        assert status_of(await running.exchange(last)) == 200


async def test_what_no_route_covers_is_refused():
    async with backend() as behind, gateway(to(behind.url).replace("/*", "GET /a")) as running:
        unknown = await running.exchange(get("/b", b"Connection: close\r\n"))
        assert (status_of(unknown), problem_of(unknown)["code"]) == (404, "no-route")
        refused = await running.exchange(put(b"", b"Connection: close\r\n", "/a"))
        assert (status_of(refused), problem_of(refused)["code"]) == (405, "method-not-allowed")
        assert b"Allow: GET, HEAD\r\n" in refused
        assert behind.requests == []


async def test_running_request_ends_by_the_old_configuration():
    release = asyncio.Event()

    async def wait(reader, writer):
        await release.wait()
        writer.write(OK)

    other = OK.replace(b"ok", b"no")
    async with backend(wait) as old, backend(other) as new, gateway(to(old.url)) as running:
        reader, writer = await running.connect()
        writer.write(post_of(0))
        await until(lambda: len(old.requests) == 1)
        running.reconfigure(to(new.url))
        release.set()
        assert (await read_answer(reader))[2] == b"ok"
        writer.write(post_of(0))
        assert (await read_answer(reader))[2] == b"no"
        writer.close()


@pytest.mark.parametrize(
    "more",
    [
        b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
        b"Content-Length: 3\r\nContent-Length: 4\r\n",
        b"Content-Length: +3\r\n",
        b"Transfer-Encoding: chunked, identity\r\n",
        b"Transfer-Encoding: xchunked\r\n",
        b"Transfer-Encoding : chunked\r\n",
        b"X: a\r\n b\r\n",
        b"X: a\rb\r\n",
        b"X: a\x00b\r\n",
        b"Host: y\r\n",
    ],
)
async def test_ambiguous_requests_never_reach_a_backend(more):
    async with backend() as behind, gateway(to(behind.url)) as running:
        sent = b"POST / HTTP/1.1\r\n" + HOST + more + b"\r\n0\r\n\r\n"
        received = await running.exchange(sent + get("/evil"))
        assert status_of(received) in (400, 501)
        assert not any(b"POST" in each for each in behind.requests)


async def test_request_that_comes_back_is_a_loop():
    async with backend() as behind, gateway(to(behind.url)) as running:
        running.reconfigure(to(f"http://127.0.0.1:{running.port}"))
        received = await running.exchange(get(more=b"Connection: close\r\n"))
        assert status_of(received) == 508
        assert json.loads(received.partition(b"\r\n\r\n")[2])["code"] == "loop"


async def test_backend_that_closes_idle_connections_costs_no_post():
    async def one_answer(reader, writer):
        writer.write(OK)
        writer.close()  # without a `Connection: close` header

    async with backend(one_answer) as behind, gateway(to(behind.url)) as running:
        reader, writer = await running.connect()
        for _ in range(20):
            writer.write(post_of(0))
            assert (await read_answer(reader))[0] == 200
            target = running.parts.registry.targets[0]
            await until(lambda target=target: target.connection_count == 0)
        writer.close()


async def test_closed_connection_is_not_taken_for_an_idle_one():
    async with backend() as behind, gateway(to(behind.url)) as running:
        reader, writer = await running.connect()
        writer.write(get())
        await read_answer(reader)
        target = running.parts.registry.targets[0]
        idle = target.idle_connection()
        target._free(idle)
        idle.close()
        assert target.idle_connection() is None
        writer.close()


async def test_upload_that_breaks_under_a_running_answer_cuts_it():
    async def answer_early(reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n")
        await reader.read()

    async with backend(answer_early) as behind, gateway(to(behind.url), bodies=BodyHolder(10)) as running:
        reader, writer = await running.connect()
        writer.write(b"POST / HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n")
        await until(lambda: running.server.connection_count == 1)
        writer.write(b"14\r\n" + b"x" * 20 + b"\r\n")
        await reader.readuntil(b"abc\r\n")
        writer.write(b"nonsense\r\n")
        async with asyncio.timeout(5):
            assert await reader.read() == b""
        writer.close()


async def test_backends_speak_tls_and_are_verified(tmp_path, monkeypatch):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    last = get(more=b"Connection: close\r\n")
    for name, status in (("127.0.0.1", 200), ("other.example", 502)):
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        authority.issue_cert(name).configure_cert(tls)
        async with backend(tls=tls) as behind, gateway(to(f"https{behind.url[4:]}")) as running:
            assert status_of(await running.exchange(last)) == status
            assert len(behind.requests) == (1 if status == 200 else 0)


async def test_connection_that_was_idle_for_long_is_not_used_again(monkeypatch):
    async with backend() as behind, gateway(to(behind.url)) as running:
        reader, writer = await running.connect()
        for idle_s, connections in ((60.0, 1), (0.0, 1), (0.0, 2)):
            monkeypatch.setattr("kvstore.gateway.backends.connection.IDLE_S", idle_s)
            writer.write(post_of(0))
            assert (await read_answer(reader))[0] == 200
            assert behind.connections == connections
        writer.close()


async def test_tracestate_goes_on_once_and_only_with_its_trace():
    state = b"tracestate: a=1\r\ntracestate: b=2\r\nConnection: close\r\n"
    async with backend() as behind, gateway(to(behind.url)) as running:
        await running.exchange(get(more=b"traceparent: 00-%b-%b-01\r\n" % (b"a" * 32, b"b" * 16) + state))
        await running.exchange(get(more=b"traceparent: broken\r\n" + state))
        assert [each.count(b"tracestate") for each in behind.requests] == [1, 0]
        assert behind.fields(0)["tracestate"] == "a=1,b=2"


async def test_redirect_to_the_backend_leads_back_to_the_gateway():
    async with backend() as behind, gateway(to(behind.url) + "trusted_proxies: [127.0.0.1]\n") as running:
        for scheme in ("http", "https"):
            location = f"Location: {scheme}{behind.url[4:]}/items/?a=1\r\n".encode()
            behind.answers = [
                b"HTTP/1.1 307 Go\r\nContent-Length: 0\r\nConnection: close\r\n%b\r\n" % location
            ]
            more = f"X-Forwarded-Proto: {scheme}\r\nConnection: close\r\n".encode()
            assert b"\r\nLocation: /items/?a=1\r\n" in await running.exchange(get("/items", more))
