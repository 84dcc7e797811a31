"""Ten thousand callers at once are no outage of the store.

A node on a busy machine may really be silent for half a second. So the `slow` rows slow down the clock of the
timeouts, which `test_check_turns.py` tests in virtual time. The `soak` rows have the real clock.
"""

import asyncio
import resource
import socket
import time
from collections import Counter
from contextlib import ExitStack

import msgspec
import pytest
import uvloop

from kvstore.apps import AsyncLimiter
from kvstore.client import AsyncClient, Client
from kvstore.client.aio import listening
from kvstore.gateway.tokens import parse_record
from tests.support.gateway_process import SLOW_CLOCK, Service, gateway, service, slow_down_limiters, to
from tests.support.local_cluster import LocalCluster
from tests.support.processes import until

CALLERS = 10_000


@pytest.fixture(params=[pytest.param(1, marks=pytest.mark.slow), pytest.param(10, marks=pytest.mark.soak)])
def burst_count(request, tmp_path, monkeypatch):
    """For a single burst, also slows the clock down, here and in new processes."""
    if request.param == 1:
        for name, value in SLOW_CLOCK.items():
            monkeypatch.setattr(listening, name, value)
        slow_down_limiters(monkeypatch, tmp_path)
    return request.param


@pytest.fixture
def store(tmp_path):
    """A store that admits 100 requests from each address."""
    with LocalCluster(tmp_path / "cluster", 1, shards=2) as cluster:
        cluster.start()
        cluster.wait_until_served(120)
        with Client(cluster.client["n1"], timeout=60) as kv:
            until(lambda: kv.fetch("GET", "/v1/cluster")["feature_level"] >= 4)
            policy = {"by": "ip", "rate": "100/hour", "algorithm": "sliding-log", "on_outage": "open"}
            kv.fetch("PUT", "/v1/limits/policies/each", policy)
            until(lambda: kv.fetch("POST", "/v1/limits/peek", {"ip": "192.0.2.1"})["limits"])
        yield cluster.client["n1"]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("subject_count", [1, 50, CALLERS])
def test_a_limiter_admits_exactly_its_limit_of_each_burst(store, run, subject_count, burst_count):
    async def bursts(numbers, **options):
        async with AsyncClient(store) as kv, AsyncLimiter(kv, **options) as limiter:
            for number in numbers:
                ips = [f"10.{number}.{each >> 8}.{each & 255}" for each in range(subject_count)]
                ips *= CALLERS // subject_count
                verdicts = await asyncio.gather(*(limiter.check(ip=ip) for ip in ips))
                assert sum(each.allowed for each in verdicts) == min(CALLERS, 100 * subject_count)
                assert {each.policy for each in verdicts} == {"each"}
            assert len(kv._driver.connections._open) < 20

    run(bursts(range(burst_count)))
    run(bursts(range(burst_count, 2 * burst_count), without_policies="open"))


@pytest.mark.slow
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_new_limiter_gets_verdicts_although_each_turn_of_its_loop_outlasts_the_timeout(store, run):
    async def work():
        while True:
            time.sleep(0.6)  # noqa: ASYNC251 - the program's own work
            await asyncio.sleep(0)

    async def main():
        async with AsyncClient(store) as kv, AsyncLimiter(kv, without_policies="open") as limiter:
            working = asyncio.create_task(work())
            verdicts = await asyncio.gather(*(limiter.check(ip="10.0.0.1", timeout=1) for _ in range(200)))
            working.cancel()
        assert sum(each.allowed for each in verdicts) == 100

    run(main())


@pytest.mark.slow
async def test_the_first_burst_of_a_client_shares_connections(store):
    async with AsyncClient(store, timeout=60) as kv:
        assert not any(await asyncio.gather(*(kv.get(str(number)) for number in range(CALLERS))))
        assert len(kv._driver.connections._open) < 300


@pytest.fixture
def burst(store, burst_count, tmp_path, monkeypatch):
    """Sends requests to a gateway at once, each on its own connection, and counts the statuses."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limits[1] < 2 * CALLERS:
        pytest.skip("too few files may be open")
    monkeypatch.setattr(Service, "request_queue_size", 1000)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (2 * CALLERS, limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        config = to(stack.enter_context(service("users")).url).replace(
            "']}", "'], timeout: 60s, concurrent: 100}"
        )
        config = config.replace("routes: [", "routes: [{match: /private, backend: b, auth: token}, ")
        config += f"store: ['{store}']\ntrusted_proxies: [127.0.0.1]\n"
        address = "127.0.0.1", stack.enter_context(gateway(tmp_path, config)).port

        def send(path, headers):
            with ExitStack() as sockets:
                callers = [sockets.enter_context(socket.create_connection(address, 120)) for _ in headers]
                for caller, header in zip(callers, headers, strict=True):
                    caller.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\n{header}\r\n\r\n".encode())
                return Counter(int(caller.recv(12)[9:]) for caller in callers)

        yield send


def test_a_gateway_admits_exactly_the_limit_of_each_burst(burst, burst_count):
    for number in range(burst_count):
        assert burst("/", [f"X-Forwarded-For: 10.0.0.{number}"] * CALLERS) == {200: 100, 429: CALLERS - 100}


async def test_a_new_gateway_looks_up_all_valid_tokens(store, burst, burst_count):
    count = 1000 * burst_count
    secrets = [f"kvg_{number:016}" for number in range(count)]
    records = [parse_record({"api_key": each, "allowed_routes": ["/*"]}) for each in secrets]
    async with AsyncClient(store, timeout=60) as kv:
        await asyncio.gather(*(kv.put(each.key, msgspec.json.encode(each)) for each in records))
    assert burst("/private", [f"X-API-Key: {each}" for each in secrets]) == {200: 100, 429: count - 100}
