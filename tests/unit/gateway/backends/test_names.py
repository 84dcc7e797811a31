"""Host names of backends, with a resolver that the test controls."""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
from collections import Counter

import pytest

from kvstore.gateway.backends.names import SAMPLES, Name
from tests.support.gateway import OK, backend, gateway, to
from tests.support.http_socket import get, problem_of, status_of, until

LAST = get(more=b"Connection: close\r\n")
CLOSING = OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n")


class Dns:
    def __init__(self):
        self.answer = ["127.0.0.1"]
        self.silent = set()
        self.is_back = threading.Event()
        self.asked = Counter()

    def __call__(self, host, port, **_):
        self.asked[host] += 1
        if host in self.silent:
            self.is_back.wait()
        if isinstance(self.answer, Exception):
            raise self.answer
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, 0)) for each in self.answer]


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", mock := Dns())
    monkeypatch.setattr("kvstore.gateway.backends.connection.IDLE_S", 3600)
    monkeypatch.setattr("kvstore.gateway.backends.names.PATIENCE_S", 3600)
    monkeypatch.setattr("kvstore.gateway.backends.names.FRESH_S", 3600)
    yield mock
    mock.is_back.set()


def skip(monkeypatch, seconds):
    loop = asyncio.get_running_loop()
    time = loop.time
    monkeypatch.setattr(loop, "time", lambda: time() + seconds)


def named(behind, more=""):
    return to(f"http://shop.test:{behind.port}", more=f"timeout: 1h, {more}")


async def test_silent_names_have_one_look_up_each_and_delay_no_other(dns):
    dns.silent = {f"{number}.test" for number in range(40)}
    names = [Name(asyncio.get_running_loop(), host) for host in dns.silent]
    waiting = asyncio.gather(*(name.addresses(1) for name in names * 3))
    await until(lambda: len(dns.asked) == 40)
    async with backend() as behind, gateway(named(behind)) as running:
        assert status_of(await running.exchange(LAST)) == 200
    dns.is_back.set()
    assert await waiting == [["127.0.0.1"]] * 120
    assert set(dns.asked.values()) == {1}


async def test_changed_address_of_a_name_is_followed_under_steady_traffic(dns, monkeypatch):
    async with backend() as old, backend(at=("127.0.0.2", old.port)) as new, gateway(named(old)) as running:
        await running.exchange(LAST)
        dns.answer = ["127.0.0.2"]
        skip(monkeypatch, 6)
        assert [status_of(await running.exchange(LAST)) for _ in range(2)] == [200, 200]
        assert new.requests


async def test_last_addresses_serve_across_a_reload_until_dns_answers(dns, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.backends.names.PATIENCE_S", 0.01)
    async with backend() as old, backend(at=("127.0.0.2", old.port)) as new, gateway(named(old)) as running:
        await running.exchange(LAST)
        dns.silent, dns.answer = {"shop.test"}, ["127.0.0.2"]
        running.reconfigure(named(old, "breaker: {failures: 1}"))
        assert (status_of(await running.exchange(LAST)), old.connections) == (200, 2)
        dns.is_back.set()
        await until(lambda: not running.parts.registry.targets[0]._name.is_pending)
        skip(monkeypatch, 1.1)
        assert [status_of(await running.exchange(LAST)) for _ in range(2)] == [200, 200]
        assert new.requests


@pytest.mark.parametrize(("code", "status"), [(socket.EAI_AGAIN, 200), (socket.EAI_NONAME, 502)])
async def test_only_a_name_that_no_longer_exists_loses_its_addresses(dns, caplog, code, status):
    async with backend(CLOSING) as behind, gateway(named(behind)) as running:
        await running.exchange(LAST)
        dns.answer = socket.gaierror(code, "no luck")
        assert status_of(await running.exchange(LAST)) == status
    assert "no luck" in caplog.text


async def test_first_address_that_accepts_is_used(dns):
    dns.answer = ["127.0.0.2", "127.0.0.1"]
    async with backend() as behind, gateway(named(behind)) as running:
        with socket.socket() as deaf:
            deaf.bind(("127.0.0.2", behind.port))
            assert status_of(await running.exchange(LAST)) == 200
        assert running.parts.registry.resources.files.backend_count == 1


async def test_lack_of_threads_opens_no_breaker(dns, monkeypatch):
    def start(_):
        raise RuntimeError("can't start new thread")

    async with backend(CLOSING) as behind, gateway(named(behind, "breaker: {failures: 1}")) as running:
        for status in (503, 200):
            with monkeypatch.context() as patch:
                patch.setattr(threading.Thread, "start", start)
                assert status_of(await running.exchange(LAST)) == status
            assert status_of(await running.exchange(LAST)) == 200


async def test_lack_of_files_fails_no_health_check(dns):
    dns.answer = OSError(errno.EMFILE, "Too many open files")
    checked = "breaker: {failures: 1}, health: {path: /, interval: 1ms, failures: 1}"
    async with backend() as behind, gateway(named(behind, checked)) as running:
        await until(lambda: dns.asked["shop.test"] > 2)
        answer = await running.exchange(LAST)
        assert (problem_of(answer)["code"], b"Retry-After: 1" in answer) == ("shed", True)
        assert running.parts.registry.targets[0].breaker.is_closed


async def test_burst_is_spread_over_the_addresses_that_dns_puts_first(dns):
    name = Name(asyncio.get_running_loop(), "shop.test")
    for answer, firsts in ("abc", "aaaa"), ("abc", "aaaa"), ("bac", "baba"), ("cb", "cbcb"):
        dns.answer = list(answer)
        found = await asyncio.gather(*(name.addresses(3600) for _ in firsts))
        assert "".join(each[0] for each in found) == firsts
        assert all(sorted(each) == sorted(answer) for each in found)


async def test_first_burst_is_spread_over_new_addresses_of_round_robin_dns(dns, monkeypatch):
    def rotating(*arguments, **options):
        dns.answer.append(dns.answer.pop(0))
        return dns(*arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", rotating)
    name = Name(asyncio.get_running_loop(), "shop.test")
    for answer in "abc", "abcde", "fgh":
        dns.answer = list(answer)
        found = await asyncio.gather(*(name.addresses(3600) for _ in answer * 20))
        assert Counter(each[0] for each in found) == pytest.approx(dict.fromkeys(answer, 20), abs=1)
    assert dns.asked["shop.test"] <= 11


async def test_bursts_share_one_look_up_once_the_order_is_known_to_be_fixed(dns):
    dns.answer = ["a", "b"]
    name = Name(asyncio.get_running_loop(), "shop.test")
    for more in range(3):
        assert await asyncio.gather(*(name.addresses(3600) for _ in range(50))) == [["a", "b"]] * 50
        assert dns.asked["shop.test"] == 2 * SAMPLES + more


async def test_slow_look_up_is_awaited_if_the_last_address_refuses(dns, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.backends.names.PATIENCE_S", 0)
    async with backend() as behind, gateway(named(behind)) as running:
        with socket.socket() as deaf:
            deaf.bind(("127.0.0.2", behind.port))
            dns.answer = ["127.0.0.2"]
            assert status_of(await running.exchange(LAST)) == 502
            dns.silent, dns.answer = {"shop.test"}, ["127.0.0.1"]
            # DNS answers once the connection to the last address has failed.
            monkeypatch.setattr(running.parts.registry.resources.files, "give_back", dns.is_back.set)
            assert status_of(await running.exchange(LAST)) == 200


@pytest.mark.parametrize(
    ("pause_s", "last_answer", "used"),
    [(4000, ["old"], "new"), (0, ["old"], "old"), (4000, OSError(), "old")],
)
async def test_slow_look_up_is_awaited_after_a_pause_unless_dns_is_down(
    dns, monkeypatch, pause_s, last_answer, used
):
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", lambda: 0.0)
    monkeypatch.setattr("kvstore.gateway.backends.names.PATIENCE_S", 0.25)
    name = Name(loop, "shop.test")
    for dns.answer in ["old"], last_answer:
        await name.addresses(2)
    dns.silent, dns.answer = {"shop.test"}, ["new"]
    found = asyncio.create_task(name.addresses(2))
    for seconds in pause_s, 0.5:
        skip(monkeypatch, seconds)
        for _ in range(10):
            await asyncio.sleep(0)
    dns.is_back.set()
    assert await found == [used]


async def test_address_that_dns_no_longer_puts_first_loses_its_turn(dns):
    name = Name(asyncio.get_running_loop(), "shop.test")
    for dns.answer in ["ab"] + ["ba"] * 2 * SAMPLES:
        await name.addresses(3600)
    assert await asyncio.gather(*(name.addresses(3600) for _ in range(4))) == [["b", "a"]] * 4


@pytest.mark.parametrize("is_lost_once", [True, False])
async def test_a_stuck_first_look_up_gets_one_more_beside_it(dns, monkeypatch, is_lost_once):
    monkeypatch.setattr("kvstore.gateway.backends.names.PATIENCE_S", -1)
    dns.silent = {"shop.test"}
    name = Name(asyncio.get_running_loop(), "shop.test")
    first = asyncio.create_task(name.addresses(1))
    await until(lambda: dns.asked)
    if is_lost_once:
        dns.silent = set()
    waiting = asyncio.gather(first, *(name.addresses(1) for _ in range(9)))
    await until(lambda: dns.asked["shop.test"] > 1)
    if not is_lost_once:
        dns.is_back.set()
    assert (await waiting, dns.asked["shop.test"]) == ([["127.0.0.1"]] * 10, 2)
