"""Everything that dials a host name with TLS meets a handshake that hangs, and a name with a trailing dot.

A *dialler* returns once the server at `host:port` has answered it, and fails if one attempt is not enough."""

import asyncio
import socket
import ssl
from contextlib import asynccontextmanager, closing

import pytest

from kvstore.base.http.single_request import request_once
from kvstore.cli.keys.redis_copy.connection import Connection
from kvstore.cli.keys.redis_copy.urls import Server
from kvstore.client import AsyncClient, Client
from tests.support.certificates import Certificates
from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import get, status_of, until
from tests.support.names import Dns
from tests.unit.node.peers.linked_nodes import N1, N2, running, speaking

pytestmark = pytest.mark.slow

NAME = "living.test"
DIAL_S = 2.0
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"


async def single_request(host, port, ca):
    tls = ssl.create_default_context(cafile=ca)
    assert (await asyncio.to_thread(request_once, (host, port), "/", DIAL_S, tls=tls)).status == 200


async def blocking_client(host, port, ca):
    with Client(f"https://{host}:{port}", tls=ssl.create_default_context(cafile=ca), direct=False) as kv:
        assert await asyncio.to_thread(kv.fetch, "GET", "/v1/info") == {}


async def asyncio_client(host, port, ca):
    tls = ssl.create_default_context(cafile=ca)
    async with AsyncClient(f"https://{host}:{port}", tls=tls, direct=False) as kv:
        assert await kv.fetch("GET", "/v1/info") == {}


async def redis_copy(host, port, ca):
    server = Server(host, port, ssl.create_default_context(cafile=ca))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "_log_in", lambda _: None)
        (await asyncio.to_thread(Connection, server, DIAL_S)).close()


async def gateway_backend(host, port, ca):
    more = f"timeout: {2 * DIAL_S}s, tls: {{ca: '{ca}'}}"
    async with gateway(to(f"https://{host}:{port}", more=more)) as front:
        for _ in range(2):  # The addresses take turns. A POST is not repeated.
            request = get(more=b"Connection: close\r\nContent-Length: 0\r\n").replace(b"GET", b"POST")
            assert status_of(await front.exchange(request)) == 200


DIALLERS = [single_request, blocking_client, asyncio_client, redis_copy, gateway_backend]


@pytest.fixture
def dns(monkeypatch):
    with closing(Dns(monkeypatch)) as made:
        yield made


@asynccontextmanager
async def server_of(certified, directory):
    """Yields its port and the file of its authority."""
    files, tls = (
        Certificates(directory).node("n1", hosts=(certified,)),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
    )
    tls.load_cert_chain(files.certificate, files.key)
    async with backend(ANSWER.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n"), tls=tls) as serving:
        yield serving.port, files.ca


@pytest.mark.parametrize("dialler", DIALLERS)
async def test_a_handshake_that_hangs_leaves_time_for_the_second_address(dialler, dns, tmp_path):
    dns.records[NAME] = ["127.0.0.2", "127.0.0.1"]
    async with server_of(NAME, tmp_path) as (port, ca):
        with socket.create_server(("127.0.0.2", port)):
            await dialler(NAME, port, ca)


async def test_a_peer_is_reached_behind_two_addresses_that_accept_and_hang(dns, tmp_path):
    dns.records[NAME], made = ["127.0.0.2", "127.0.0.3", "127.0.0.1"], Certificates(tmp_path)
    ours, theirs = speaking(N1, made.node("n1")), speaking(N2, made.node("n2"))
    async with running(theirs), running(ours):
        with (
            socket.create_server(("127.0.0.2", theirs.port)),
            socket.create_server(("127.0.0.3", theirs.port)),
        ):
            ours.links.set_addresses({N2: f"{NAME}:{theirs.port}"})
            await until(lambda: ours.links.is_connected(N2))


async def test_a_peer_is_reached_behind_an_address_that_accepts_and_closes(dns, tmp_path):
    dns.records[NAME], made = ["127.0.0.2", "127.0.0.1"], Certificates(tmp_path)
    ours, theirs = speaking(N1, made.node("n1")), speaking(N2, made.node("n2"))
    async with (
        running(theirs),
        running(ours),
        await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.2", theirs.port),
    ):
        ours.links.set_addresses({N2: f"{NAME}:{theirs.port}"})
        await until(lambda: ours.links.is_connected(N2))


@pytest.mark.parametrize(
    ("dialler", "certified"),
    [
        *((each, NAME) for each in DIALLERS),
        *((each, f"{NAME}.") for each in DIALLERS if each is not gateway_backend),
    ],
)
async def test_a_trailing_dot_may_be_in_the_certificate_or_not(
    dialler, certified, dns, tmp_path, monkeypatch
):
    monkeypatch.setattr("kvstore.cli.security.authority.server_names", lambda host: [host], raising=False)
    dns.records[f"{NAME}."] = ["127.0.0.1"]
    async with server_of(certified, tmp_path) as (port, ca):
        await dialler(f"{NAME}.", port, ca)


async def test_a_certificate_of_kvctl_for_a_name_with_a_dot_is_also_valid_without_it(dns, tmp_path):
    dns.records[NAME] = ["127.0.0.1"]
    async with server_of(f"{NAME}.", tmp_path) as (port, ca):
        await single_request(NAME, port, ca)


@pytest.mark.parametrize("host", [NAME, f"{NAME}."])
async def test_the_certificate_of_another_name_is_refused_with_its_reason(host, dns, tmp_path):
    dns.records[host] = ["127.0.0.1", "127.0.0.2"]
    async with server_of("other.test", tmp_path) as (port, ca):
        with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
            await single_request(host, port, ca)
