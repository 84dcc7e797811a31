"""Everything that dials a host name meets a slow name server, silent names, a dead address and a new record.

A *dialler* starts its servers on 127.0.0.1, and yields their ports and a function `reach`. That dials the
given hosts in the dialler's own way, and returns once the last of them has answered."""

import asyncio
import json
import time
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from kvstore.backup.archive.following import Archiver, Options
from kvstore.backup.mirroring import Mirror
from kvstore.cli.global_settings import Settings
from kvstore.client import AsyncClient, Client
from kvstore.gateway.backends.names import Names
from kvstore.gateway.server import _token_keys
from kvstore.gateway.settings import JwtSettings
from kvstore.node.peers.links import PeerLinks
from kvstore.server import join
from kvstore.types import NodeId
from tests.support import processes
from tests.support.gateway import backend, gateway
from tests.support.http_socket import get, status_of, until
from tests.support.live_cluster import LiveCluster
from tests.support.names import Dns, dead_address
from tests.unit.node.peers.linked_nodes import N1, N2, Node, running

NAME = "living.test"
SILENT = [f"silent{number}.test" for number in range(40)]
"""More than any pool of threads holds."""
DIAL_S = 1.0
"""The timeout of one dial, for all diallers."""
WAIT_S = 60


@asynccontextmanager
async def peer(_):
    ours, theirs = Node(N1), Node(N2)
    await theirs.listen()

    async def reach(hosts):
        nodes = [*map(NodeId, hosts[:-1]), N2]
        async with running(ours):
            ours.links.set_addresses(dict(zip(nodes, addresses_of(hosts, theirs.port), strict=True)))
            await until(lambda: ours.links.is_connected(N2))

    yield [theirs.port], reach
    await theirs.links.close()


@asynccontextmanager
async def joining_node(_):
    def reach(hosts):
        [address] = addresses_of(hosts, port_of(cluster))
        ask = partial(join._ask, join.Contact(address), "GET", "/v1/info", None, DIAL_S)
        assert processes.until(ask, ignoring=(OSError,))[1]["node"] == "n1"

    with LiveCluster() as cluster:
        yield [port_of(cluster)], partial(asyncio.to_thread, reach)


@asynccontextmanager
async def blocking_client(_):
    def reach(hosts):
        with Client(*addresses_of(hosts, port_of(cluster)), timeout=WAIT_S, direct=False) as kv:
            assert kv.put("k", "v").created

    with LiveCluster() as cluster:
        yield [port_of(cluster)], partial(asyncio.to_thread, reach)


@asynccontextmanager
async def asyncio_client(_):
    async def reach(hosts):
        async with AsyncClient(*addresses_of(hosts, port_of(cluster)), timeout=WAIT_S, direct=False) as kv:
            assert (await kv.put("k", "v")).created

    with LiveCluster() as cluster:
        yield [port_of(cluster)], reach


@asynccontextmanager
async def mirror(_):
    def reach(hosts):
        with closing(driver_of(hosts, source)) as here, closing(driver_of(hosts, standby)) as there:
            run_until_copying(Mirror(here, there, stop_when_copying, may_recopy=False))

    with LiveCluster(seed=1) as source, LiveCluster(seed=2) as standby:
        yield [port_of(source), port_of(standby)], partial(asyncio.to_thread, reach)


@asynccontextmanager
async def archiver(directory):
    def reach(hosts):
        options = Options(None, keep=1, full_every_s=3600, file_every_s=3600, rate=None)
        run_until_copying(Archiver(directory, options, partial(driver_of, hosts, cluster), stop_when_copying))

    with LiveCluster() as cluster:
        yield [port_of(cluster)], partial(asyncio.to_thread, reach)


@asynccontextmanager
async def gateway_backend(_):
    async def reach(hosts):
        settings = {"timeout": f"{DIAL_S}s", "breaker": {"open": "10ms"}}
        backends = {host[:-5]: {"urls": [f"http://{host}:{behind.port}"], **settings} for host in hosts}
        routes = [{"match": f"/{name}", "backend": name, "auth": "none"} for name in backends]
        async with gateway(json.dumps({"backends": backends, "routes": routes})) as front:
            *others, last = (get(f"/{name}", b"Connection: close\r\n") for name in backends)
            failing = asyncio.gather(*map(front.exchange, others))
            while status_of(await front.exchange(last)) != 200:
                await asyncio.sleep(0.01)
            await failing

    async with backend() as behind:
        yield [behind.port], reach


@asynccontextmanager
async def jwks(_):
    async def reach(hosts):
        loop = asyncio.get_running_loop()
        urls = {host: f"http://{host}:{issuer.port}/keys" for host in hosts}
        sections = {host: JwtSettings(url, "id", "api", algorithms=("ES256",)) for host, url in urls.items()}
        keys = _token_keys(loop, Names(loop))
        keys.configure(sections, {})
        keys.fetch()
        await until(lambda: keys.are_loaded)
        keys.stop()

    key = ECAlgorithm.to_jwk(ec.generate_private_key(ec.SECP256R1()).public_key(), as_dict=True)
    body = json.dumps({"keys": [key]}).encode()
    async with backend(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)) as issuer:
        yield [issuer.port], reach


OTHERS = [blocking_client, asyncio_client, mirror, archiver, gateway_backend, jwks]
WITH_MANY_NAMES = [peer, *(pytest.param(each, marks=pytest.mark.slow) for each in OTHERS)]
ALL = [*WITH_MANY_NAMES, pytest.param(joining_node, marks=pytest.mark.slow)]


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr("kvstore.gateway.jwks.TIMEOUT_S", DIAL_S)
    monkeypatch.setattr("kvstore.gateway.jwks.RETRY_S", 0.01)
    with closing(Dns(monkeypatch)) as made:
        made.records[NAME] = ["127.0.0.1"]
        yield made


@pytest.mark.parametrize("dialler", ALL)
async def test_a_look_up_that_takes_longer_than_a_dial_is_used(dialler, dns, tmp_path):
    dns.before_answer = partial(time.sleep, 1.5 * DIAL_S)
    async with dialler(tmp_path) as (_, reach), asyncio.timeout(WAIT_S):
        await reach([NAME])
    assert dns.running_max[NAME] <= 2


@pytest.mark.parametrize("dialler", WITH_MANY_NAMES)
async def test_silent_names_delay_no_other_name_and_no_exit(dialler, dns, tmp_path, monkeypatch):
    def wait_until_all_hang():
        while len(dns.running_max) <= len(SILENT) and not dns.closed.wait(0.01):
            pass

    dns.before_answer = wait_until_all_hang
    for client in "blocking", "aio":  # They try one endpoint after the other.
        monkeypatch.setattr(f"kvstore.client.{client}.http.CONNECT_S_MAX", 0.02)
    async with dialler(tmp_path) as (_, reach), asyncio.timeout(WAIT_S):
        await reach([*SILENT, NAME])
    assert max(dns.running_max.values()) <= 2, "a name without addresses may have a second"
    assert all(each.daemon for each in dns.threads)


@pytest.mark.parametrize("dialler", ALL)
async def test_a_dead_first_address_leaves_time_for_the_second(dialler, dns, tmp_path):
    dns.records[NAME] = ["127.0.0.2", "127.0.0.1"]
    async with dialler(tmp_path) as (ports, reach), asyncio.timeout(WAIT_S):
        with ExitStack() as stack:
            for port in ports:
                stack.enter_context(dead_address("127.0.0.2", port))
            await reach([NAME])


async def test_links_stop_although_the_race_of_addresses_swallows_their_cancellation(monkeypatch):
    async def connect(links, address, connect=PeerLinks._connect):
        if not is_dialling.is_set():
            is_dialling.set()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        return await connect(links, address)

    is_dialling, ours, theirs = asyncio.Event(), Node(N1), Node(N2)
    monkeypatch.setattr(PeerLinks, "_connect", connect)
    await theirs.listen()
    async with running(ours):
        ours.knows(theirs)
        await is_dialling.wait()
    assert not ours.links.is_connected(N2)
    await theirs.links.close()


@pytest.mark.parametrize("dialler", ALL)
async def test_a_changed_record_is_followed(dialler, dns, tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.client.transport.resolver.AGE_S_MAX", 0.1)
    dns.records[NAME] = ["127.0.0.2"]
    dns.before_answer = lambda: dns.records.update({NAME: ["127.0.0.1"]})
    async with dialler(tmp_path) as (_, reach), asyncio.timeout(WAIT_S):
        await reach([NAME])


def port_of(cluster):
    return int(cluster.endpoints[0].rpartition(":")[2])


def addresses_of(hosts, port):
    return [f"{host}:{port}" for host in hosts]


def driver_of(hosts, cluster):
    settings = Settings(endpoints=",".join(addresses_of(hosts, port_of(cluster))))
    return settings.driver(WAIT_S, is_long=True)


class Copying(BaseException):
    pass


def stop_when_copying(event):
    assert event.text.startswith(("taking a full copy", "following ")), event
    raise Copying


def run_until_copying(copier):
    with suppress(Copying):
        copier.run()
