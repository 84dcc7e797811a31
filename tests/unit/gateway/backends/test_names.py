"""Host names of backends, with a resolver that the test controls."""

import asyncio
import errno
import socket
import ssl
import threading
from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.gateway.backends.dial import Dial
from kvstore.gateway.backends.names import ABANDONED_S, BackendName
from tests.support.certificates import Certificates
from tests.support.gateway import OK, backend, gateway, to
from tests.support.http_socket import get, problem_of, status_of, until
from tests.support.names import dead_address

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
    monkeypatch.setattr("kvstore.base.names.STUCK_S", 3600)
    yield mock
    mock.is_back.set()


def skip(monkeypatch, seconds):
    loop = asyncio.get_running_loop()
    time = loop.time
    monkeypatch.setattr(loop, "time", lambda: time() + seconds)


def named(behind, more=""):
    return to(f"http://shop.test:{behind.port}", more=f"timeout: 1h, {more}")


async def ordered(name, timeout_s):
    return name.addresses(await name.first_address(timeout_s))


async def test_silent_names_have_one_look_up_each_and_delay_no_other(dns):
    dns.silent = {f"{number}.test" for number in range(40)}
    names = [BackendName(asyncio.get_running_loop(), host) for host in dns.silent]
    waiting = asyncio.gather(*(ordered(name, 1) for name in names * 3))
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


@pytest.mark.parametrize("code", [socket.EAI_AGAIN, socket.EAI_NONAME, socket.EAI_NODATA])
async def test_a_name_keeps_its_addresses_however_an_outage_of_dns_is_reported(dns, caplog, code):
    async with backend(CLOSING) as behind, gateway(named(behind)) as running:
        await running.exchange(LAST)
        dns.answer = socket.gaierror(code, "no luck")
        assert status_of(await running.exchange(LAST)) == 200
    assert "no luck" in caplog.text


async def test_first_address_that_accepts_is_used(dns):
    dns.answer = ["127.0.0.2", "127.0.0.1"]
    async with backend() as behind, gateway(named(behind)) as running:
        with socket.socket() as deaf:
            deaf.bind(("127.0.0.2", behind.port))
            assert status_of(await running.exchange(LAST)) == 200
        assert running.parts.registry.resources.files.backend_count == 1


async def test_the_last_dot_of_a_name_is_not_sent_in_the_handshake(dns, tmp_path):
    files, asked = Certificates(tmp_path).node("shop", hosts=("shop.test",)), []
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    tls.sni_callback = lambda _, name, __: asked.append(name)
    async with backend(tls=tls) as behind:
        config = to(f"https://shop.test.:{behind.port}", more=f"timeout: 1h, tls: {{ca: '{files.ca}'}}")
        async with gateway(config) as running:
            assert (status_of(await running.exchange(LAST)), asked) == (200, ["shop.test"])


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


async def test_addresses_take_turns_in_whatever_order_dns_gives_them(dns):
    name = BackendName(asyncio.get_running_loop(), "shop.test")
    for number, answer in enumerate(["abc", "abc", "cab", "abcde", "fg"], 1):
        dns.answer = list(answer)
        found = await asyncio.gather(*(ordered(name, 3600) for _ in answer * 20))
        assert Counter(each[0] for each in found) == dict.fromkeys(answer, 20)
        assert all(sorted(each) == sorted(answer) for each in found)
        assert dns.asked["shop.test"] == number


async def test_addresses_of_the_other_ip_version_are_only_fallbacks(dns):
    dns.answer = ["127.0.0.1", "127.0.0.2", "::1"]
    name = BackendName(asyncio.get_running_loop(), "shop.test")
    found = [await ordered(name, 3600) for _ in range(4)]
    assert [(each[0], each[-1]) for each in found] == [("127.0.0.1", "::1"), ("127.0.0.2", "::1")] * 2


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
    name = BackendName(loop, "shop.test")
    for dns.answer in ["old"], last_answer:
        await ordered(name, 2)
    dns.silent, dns.answer = {"shop.test"}, ["new"]
    found = asyncio.create_task(ordered(name, 2))
    for seconds in pause_s, 0.5:
        skip(monkeypatch, seconds)
        for _ in range(10):
            await asyncio.sleep(0)
    dns.is_back.set()
    assert await found == [used]


@pytest.mark.parametrize("is_lost_once", [True, False])
async def test_a_stuck_first_look_up_gets_one_more_beside_it(dns, monkeypatch, is_lost_once):
    monkeypatch.setattr("kvstore.base.names.STUCK_S", -1)
    dns.silent = {"shop.test"}
    name = BackendName(asyncio.get_running_loop(), "shop.test")
    first = asyncio.create_task(ordered(name, 1))
    await until(lambda: dns.asked)
    if is_lost_once:
        dns.silent = set()
    waiting = asyncio.gather(first, *(ordered(name, 1) for _ in range(9)))
    await until(lambda: dns.asked["shop.test"] > 1)
    if not is_lost_once:
        dns.is_back.set()
    assert (await waiting, dns.asked["shop.test"]) == ([["127.0.0.1"]] * 10, 2)


async def test_dead_address_keeps_no_file_once_another_has_accepted(dns):
    dns.answer = ["127.0.0.2", "127.0.0.1"]
    async with backend() as behind, gateway(named(behind)) as running:
        with dead_address("127.0.0.2", behind.port):
            assert status_of(await running.exchange(LAST)) == 200
            await until(lambda: running.parts.registry.resources.files.backend_count == 1)


async def test_slow_answer_overtakes_a_last_address_that_is_dead(dns, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.backends.names.PATIENCE_S", 0)
    async with backend() as behind, gateway(named(behind)) as running:
        dns.answer = ["127.0.0.2"]
        assert status_of(await running.exchange(LAST)) == 502
        dns.silent, dns.answer = {"shop.test"}, ["127.0.0.1"]
        with dead_address("127.0.0.2", behind.port):
            answer = asyncio.create_task(running.exchange(LAST))
            await until(lambda: running.parts.registry.resources.files.backend_count)
            dns.is_back.set()
            assert status_of(await answer) == 200


@pytest.mark.parametrize(
    ("story", "status"),
    [
        ("fail refuse pause refuse", 502),
        ("fail refuse pause refuse reload", 502),
        ("hang refuse pause refuse", 502),
        ("fail refuse pause refuse answer", 200),
        ("fail refuse refuse", 200),
        ("fail refuse accept pause refuse", 200),
        ("fail refuse pause answer refuse fail refuse", 200),
        ("refuse pause fail refuse", 200),
        ("deny refuse", 502),
        ("deny refuse answer", 200),
        ("tls deny refuse", 200),
        ("tls fail refuse pause refuse", 200),
    ],
)
async def test_address_is_given_up_once_it_has_only_refused_while_dns_was_down(
    dns, monkeypatch, tmp_path, story, status
):
    tls, more = None, "breaker: {failures: 99}"
    if "tls" in story:
        files = Certificates(tmp_path).node("shop", hosts=("shop.test",))
        tls, more = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), f"{more}, tls: {{ca: '{files.ca}'}}"
        tls.load_cert_chain(files.certificate, files.key)
    async with backend() as holder:  # It only finds a free port.
        url = f"{'https' if tls else 'http'}://shop.test:{holder.port}"
        async with gateway(to(url, more=f"timeout: 1h, {more}")) as running:

            async def status_with_a_listener():
                async with backend(CLOSING, tls=tls, at=("127.0.0.2", holder.port)):
                    return status_of(await running.exchange(LAST))

            dns.answer = ["127.0.0.2"]
            assert await status_with_a_listener() == 200
            for step in story.split():
                match step:
                    case "fail":
                        dns.answer = socket.gaierror(socket.EAI_AGAIN, "no luck")
                    case "deny":
                        dns.answer = socket.gaierror(socket.EAI_NONAME, "no luck")
                    case "hang":
                        dns.silent = {"shop.test"}
                        running.parts.registry.targets[0]._name._name.join_or_begin()
                        skip(monkeypatch, 1801)  # No request waits for that look-up any more.
                    case "answer":
                        dns.answer = ["127.0.0.2"]
                    case "refuse":
                        assert status_of(await running.exchange(LAST)) == 502
                    case "accept":
                        assert await status_with_a_listener() == 200
                    case "pause":
                        skip(monkeypatch, ABANDONED_S)
                    case "reload":
                        running.reconfigure(to(url, more="timeout: 1h"))
            assert await status_with_a_listener() == status


@pytest.mark.parametrize(
    ("code", "count"), [(errno.ECONNREFUSED, 3), (errno.EHOSTUNREACH, 3), (errno.ENETUNREACH, 4)]
)
async def test_only_refusals_give_up_an_address_and_only_at_their_port(dns, monkeypatch, code, count):
    monkeypatch.setattr("kvstore.gateway.backends.names.PROBE_S", 3600)
    loop = asyncio.get_running_loop()
    name, open_at = BackendName(loop, "shop.test"), AsyncMock(side_effect=OSError(code, "no luck"))
    await name.first_address(3600)
    dns.answer = socket.gaierror(socket.EAI_AGAIN, "no luck")
    for port in 1, 1, 1, 2:
        with pytest.raises(OSError, match=r"no luck|have refused connections"):
            await Dial(name, port, open_at, loop, has_tls=False).run(3600)
        skip(monkeypatch, ABANDONED_S)
    assert open_at.await_count == count


@pytest.mark.parametrize("returns", [False, True])
async def test_a_refusing_address_is_watched_without_requests(dns, monkeypatch, returns):
    monkeypatch.setattr("kvstore.gateway.backends.names.PROBE_S", 0.01)
    name = BackendName(asyncio.get_running_loop(), "shop.test")
    await name.first_address(3600)
    dns.answer = socket.gaierror(socket.EAI_AGAIN, "no luck")
    await name.first_address(3600)
    await name.wait(3600)
    async with backend() as behind:
        place = "127.0.0.1" if returns else "127.0.0.2", behind.port
        name.on_refused(*place)
        skip(monkeypatch, ABANDONED_S)
        await name._probes[place]
        name.on_refused(*place)
    assert (place in name.abandoned) != returns


async def test_no_address_races_a_handshake_within_its_share_of_the_timeout(dns, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.backends.dial.HEAD_START_S", 0.002)
    loop, tried = asyncio.get_running_loop(), []

    async def open_at(address, _, on_handshake):
        tried.append(address)
        on_handshake()
        await asyncio.sleep(0.05)  # Many head starts.
        return Mock()

    dns.answer = ["a", "b"]
    await Dial(BackendName(loop, "shop.test"), 1, open_at, loop, has_tls=True).run(3600)
    assert tried == ["a"]


@pytest.mark.parametrize("is_busy", [True, False])
async def test_after_its_share_a_handshake_is_raced_unless_its_address_completes_others(dns, is_busy):
    loop, tried = asyncio.get_running_loop(), []
    name = BackendName(loop, "shop.test")

    async def open_at(address, _, on_handshake):
        tried.append(address)
        on_handshake()
        if is_busy:
            name.on_accepted(address, 1)
        await asyncio.sleep(0.2 if is_busy or address != "0" else 600)
        return Mock()

    dns.answer = [str(number) for number in range(10_000)]  # Each has a share of 30 ms.
    await Dial(name, 1, open_at, loop, has_tls=True).run(600)
    assert (tried == ["0"]) == is_busy


async def test_a_wrong_certificate_at_one_address_does_not_end_the_handshake_of_another(dns):
    loop, has_failed, good = asyncio.get_running_loop(), asyncio.Event(), Mock()

    async def open_at(address, *_):
        if address == "b":
            has_failed.set()
            raise ssl.SSLError
        await has_failed.wait()
        await asyncio.sleep(0.01)
        return good

    dns.answer = ["a", "b"]
    assert await Dial(BackendName(loop, "shop.test"), 1, open_at, loop, has_tls=True).run(0.01) is good


async def test_of_two_connections_that_open_together_one_is_closed(dns):
    loop, opened, both = asyncio.get_running_loop(), [], asyncio.Barrier(2)

    async def open_at(*_):
        opened.append(connection := Mock())
        await both.wait()
        return connection

    dns.answer = ["a", "b"]
    used = await Dial(BackendName(loop, "shop.test"), 1, open_at, loop, has_tls=False).run(0.01)
    await until(lambda: any(each.close.called for each in opened))
    assert not used.close.called
