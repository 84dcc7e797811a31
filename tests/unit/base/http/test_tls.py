"""TLS on the client port, and the response to plain requests on that port."""

import asyncio
import json
import ssl
from collections.abc import Callable, Coroutine
from pathlib import Path

import pytest
import uvloop

from kvstore.base.http.messages import Request, Response
from kvstore.base.tcp.listener import TlsPort
from kvstore.base.tls.certificates import Certificate, PemFiles, client_context
from tests.support.certificates import Certificates
from tests.support.http_socket import (
    get,
    problem_of,
    put,
    read_answer,
    serving,
    status_of,
    until,
)
from tests.support.shares import few


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certs"))


@pytest.fixture(scope="module")
def files(made: Certificates) -> PemFiles:
    return made.node("n1")


@pytest.fixture
def port(files: PemFiles) -> TlsPort:
    return TlsPort(Certificate(files).accepting, plain_paths=frozenset({"/livez"}))


type Run = Callable[[Coroutine[None, None, None]], None]
both_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run])


async def connect(port: int, context: ssl.SSLContext) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", port, ssl=context)


@pytest.mark.slow
@both_loops
def test_requests_and_answers_of_any_size_go_through(run: Run, port: TlsPort, made: Certificates) -> None:
    run(send_all_sizes(port, made))


async def send_all_sizes(port: TlsPort, made: Certificates) -> None:
    def answer(request: Request) -> None:
        request.respond(Response(200, b"", request.body))

    async with serving(answer, tls=port) as running:
        reader, writer = await connect(running.port, client_context(made.ca))
        for size in (0, 1, 16_384, 16_385, 3_000_000):
            body = (bytes(range(251)) * (size // 251 + 1))[:size]
            writer.write(put(body))
            status, _headers, answered = await read_answer(reader)
            assert (status, answered == body) == (200, True)
        writer.close()


async def test_pipelined_requests_are_answered_in_order(port: TlsPort, made: Certificates) -> None:
    async with serving(tls=port) as running:
        reader, writer = await connect(running.port, client_context(made.ca))
        writer.write(b"".join(get(f"/{number}") for number in range(100)))
        for number in range(100):
            _status, _headers, body = await read_answer(reader)
            assert json.loads(body)["target"] == f"/{number}"
        writer.close()


async def test_a_plain_request_gets_one_plain_400_that_says_so(port: TlsPort) -> None:
    seen: list[Request] = []
    async with serving(seen.append, tls=port) as running:
        answer = await running.exchange(get("/v1/cluster") + get("/v1/cluster"))
    assert status_of(answer) == 400
    assert answer.count(b"HTTP/1.1 ") == 1
    assert "use https://" in str(problem_of(answer)["detail"])
    assert seen == []


async def test_health_is_reported_in_plain_too(port: TlsPort) -> None:
    async with serving(tls=port) as running:
        reader, writer = await running.connect()
        writer.write(get("/livez?verbose=1"))
        assert (await read_answer(reader))[0] == 200
        writer.write(get("/livez/../v1"))
        assert (await read_answer(reader))[0] == 400
        writer.close()


async def test_both_are_taken_where_that_is_allowed(files: PemFiles, made: Certificates) -> None:
    both = TlsPort(Certificate(files).accepting, takes_plain=True)
    async with serving(tls=both) as running:
        for reader, writer in (await running.connect(), await connect(running.port, client_context(made.ca))):
            writer.write(get("/v1/cluster"))
            assert (await read_answer(reader))[0] == 200
            writer.close()


async def test_a_handshake_in_single_bytes_is_one_too(port: TlsPort, made: Certificates) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = client_context(made.ca).wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    async with serving(tls=port) as running:
        reader, writer = await running.connect()
        answer = b""
        is_agreed = False
        while not answer:
            try:
                if not is_agreed:
                    tls.do_handshake()
                    is_agreed = True
                    tls.write(get("/livez"))
                answer = tls.read(65_536)
            except ssl.SSLWantReadError:
                for byte in outgoing.read():
                    writer.write(bytes([byte]))
                    await asyncio.sleep(0)
                incoming.write(await reader.read(65_536))
        assert status_of(answer) == 200
        writer.close()


async def test_a_peer_that_starts_no_handshake_or_ends_none_is_dropped_in_time(port: TlsPort) -> None:
    async with serving(tls=port, header_s=0.05) as running:
        assert await running.exchange(b"") == b""
        assert await running.exchange(b"\x16\x03\x01") == b""
        assert running.server.dropped == 2


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1_1")
async def test_old_versions_are_refused(port: TlsPort, made: Certificates) -> None:
    context = client_context(made.ca)
    context.set_ciphers("DEFAULT@SECLEVEL=0")
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    async with serving(tls=port) as running:
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await connect(running.port, context)


@pytest.mark.parametrize("version", few([ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], 1))
@both_loops
def test_a_peer_that_half_closes_still_gets_the_answer(
    run: Run, port: TlsPort, made: Certificates, version: ssl.TLSVersion
) -> None:
    run(close_a_half(port, made, version))


async def close_a_half(port: TlsPort, made: Certificates, version: ssl.TLSVersion) -> None:
    """Python's streams cannot half-close a TLS connection, so this test drives TLS by hand."""
    context = client_context(made.ca)
    context.maximum_version = version
    waiting: list[Request] = []
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    async with serving(waiting.append, tls=port) as running:
        reader, writer = await running.connect()
        while True:
            try:
                tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                writer.write(outgoing.read())
                incoming.write(await reader.read(65_536))
        tls.write(get("/slow"))
        with pytest.raises(ssl.SSLWantReadError):
            tls.unwrap()
        writer.write(outgoing.read())
        writer.write_eof()
        await until(lambda: bool(waiting))
        await asyncio.sleep(0.02)
        waiting[0].respond(Response(200, b"", b"done"))
        async with asyncio.timeout(5):
            sent = await reader.read()
        incoming.write(sent)
        assert tls.read(65_536).endswith(b"done")
        assert running.server.connection_count == 0
        writer.close()


@pytest.mark.slow
async def test_at_the_cap_a_newcomer_reads_why_it_is_turned_away(port: TlsPort, made: Certificates) -> None:
    busy: list[Request] = []
    async with serving(busy.append, tls=port, connections_max=1) as running:
        _reader, writer = await connect(running.port, client_context(made.ca))
        writer.write(get())
        await until(lambda: bool(busy))
        reader, turned_away = await connect(running.port, client_context(made.ca))
        assert (await read_answer(reader))[0] == 503
        turned_away.close()
        writer.close()


async def test_a_clients_certificate_is_optional_and_verified(
    port: TlsPort, made: Certificates, tmp_path: Path
) -> None:
    own, strange = made.client("ann"), Certificates(tmp_path).client("eve")
    async with serving(tls=port) as running:
        reader, writer = await connect(running.port, client_context(made.ca, own.certificate, own.key))
        writer.write(get())
        assert (await read_answer(reader))[0] == 200
        writer.close()
        # With TLS 1.3, a client learns that its certificate was refused only when it reads.
        foreign = client_context(made.ca, strange.certificate, strange.key)
        foreign.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await connect(running.port, foreign)


@pytest.mark.slow
async def test_a_new_certificate_counts_for_the_next_connection(made: Certificates) -> None:
    files = made.node("n9")
    certificate = Certificate(files)
    context = client_context(made.ca)
    async with serving(tls=TlsPort(certificate.accepting)) as running:
        serials = []
        for now in (0.0, 1.0):
            _reader, writer = await connect(running.port, context)
            serials.append(writer.get_extra_info("peercert")["serialNumber"])
            writer.close()
            made.node("n9")
            certificate.refresh(certificate.shown.ends_at - 1000 + now)
        assert serials[0] != serials[1]


async def test_a_stopping_server_answers_what_was_asked(port: TlsPort, made: Certificates) -> None:
    waiting: list[Request] = []
    async with serving(waiting.append, tls=port) as running:
        reader, writer = await connect(running.port, client_context(made.ca))
        writer.write(get())
        await until(lambda: bool(waiting))
        async with asyncio.TaskGroup() as group:
            group.create_task(running.server.stop(grace_s=5.0))
            await asyncio.sleep(0.01)
            waiting[0].respond(Response(200, b"", b"last"))
            _status, headers, body = await read_answer(reader)
            assert (headers["connection"], body) == ("close", b"last")
            assert await reader.read() == b""
            writer.close()


async def test_refused_handshakes_are_counted_and_one_is_logged(port, made, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("kvstore.base.failure_log.QUIET_S", 3600)
    strange = Certificates(tmp_path).client("eve")
    foreign = client_context(made.ca, strange.certificate, strange.key)
    foreign.maximum_version = ssl.TLSVersion.TLSv1_2
    async with serving(tls=port) as running:
        for _ in range(3):
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await connect(running.port, foreign)
        assert running.server.refused_handshakes == 3
    [line] = [each for each in caplog.messages if "a TLS handshake of 127.0.0.1" in each]
    assert "its certificate is refused" in line
