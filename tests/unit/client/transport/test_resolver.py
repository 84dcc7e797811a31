"""Resolving the names of nodes when look-ups are slow."""

import asyncio
import itertools
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.client import AsyncClient, Client, Unavailable
from kvstore.client.blocking import http as sync_http
from kvstore.client.transport.resolver import AGE_S_MAX, FRESH_S, SLOW_S, Resolver
from tests.support.live_cluster import LiveCluster


class SlowNames:
    """Replaces the system's resolver: a look-up finishes only when the test releases it.

    A call that ends earlier cannot have waited for the look-up, even on a slow machine."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.may_answer = threading.Event()
        self.asked: list[str] = []
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host: str, port: int, *more: Any, **options: Any) -> Any:
        if options.get("flags"):
            return self._real(host, port, *more, **options)
        self.asked.append(host)
        self.may_answer.wait()
        if host != "node.test":
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return self._real("127.0.0.1", port, *more, **options)


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowNames]:
    made = SlowNames(monkeypatch)
    yield made
    made.may_answer.set()


@pytest.mark.slow
def test_a_call_ends_in_time_while_a_name_is_looked_up_and_surely_did_nothing(names: SlowNames) -> None:
    with Client("node.test:7401", timeout=0.5, direct=False) as kv:
        for _ in range(2):
            with pytest.raises(Unavailable, match="look-up"):
                kv.put("k", "v")
    assert names.asked == ["node.test"], "one look-up for all who wait for it"


def test_an_async_program_ends_in_time_while_a_name_is_looked_up(names: SlowNames) -> None:
    async def put() -> None:
        async with AsyncClient("node.test:7401", timeout=0.5, direct=False) as kv:
            await kv.put("k", "v")

    with pytest.raises(Unavailable):
        asyncio.run(put())


def test_a_node_whose_name_is_not_answered_does_not_keep_a_call_from_the_others(
    names: SlowNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync_http, "CONNECT_S_MAX", 0.05)
    with LiveCluster(1) as cluster:
        address = cluster.endpoints[0]
        with Client("node.test:7401", address, timeout=20.0, direct=False) as kv:
            assert kv.put("k", "v").created
        names.may_answer.set()
        with Client(f"node.test:{address.rpartition(':')[2]}", direct=False) as kv:
            assert kv.get("k") is not None


def test_an_impatient_client_waits_for_a_slow_look_up(
    names: SlowNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait_briefly(resolver, host, port, _timeout_s, addresses=Resolver.addresses, **options):
        if next(attempts) == 4:
            names.may_answer.set()
        return addresses(resolver, host, port, 0.01, **options)

    attempts = itertools.count()
    monkeypatch.setattr(Resolver, "addresses", wait_briefly)
    with LiveCluster(1) as cluster:
        endpoint = cluster.endpoints[0].replace("127.0.0.1", "node.test")
        with Client(endpoint, timeout=60, direct=False, patient=False) as kv:
            assert kv.put("k", "v").created


def test_an_answer_is_used_again_and_a_failure_is_not(names: SlowNames) -> None:
    names.may_answer.set()
    found = Resolver()
    for _ in range(2):
        assert found.addresses("node.test", 1, 60, is_fresh=False)[0][4] == ("127.0.0.1", 1)
        with pytest.raises(socket.gaierror, match="no such name"):
            found.addresses("other.test", 1, 60, is_fresh=False)
    assert names.asked == ["node.test", "other.test", "other.test"]


def test_a_fresh_look_up_delays_no_other_and_then_replaces_its_answer(names: SlowNames) -> None:
    names.may_answer.set()
    found = Resolver()
    (old := found.current("node.test", False)).ended.wait()
    old.done_at -= FRESH_S + 1
    names.may_answer.clear()
    fresh = found.current("node.test", True)
    assert found.current("node.test", False) is old
    names.may_answer.set()
    fresh.ended.wait()
    assert found.current("node.test", False) is fresh is not old


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_slow_look_up_gives_way_to_the_last_answer_until_one_fails(names: SlowNames, has_failed) -> None:
    names.may_answer.set()
    found = Resolver()
    (old := found.current("node.test", False)).ended.wait()
    old.done_at -= AGE_S_MAX + 1
    if has_failed:
        (failed := found.current("node.test", False)).ended.wait()
        failed.outcome = OSError()
    names.may_answer.clear()
    assert (slow := found.current("node.test", False)) is not old
    slow.began_at -= SLOW_S
    assert found.current("node.test", False) is (slow if has_failed else old)
    assert found.current("node.test", True) is slow


def test_all_ports_of_a_name_and_its_probes_share_one_look_up(names: SlowNames) -> None:
    found, callers = Resolver(), [(1, False), (2, False), (3, True)]
    for port, is_fresh in callers:
        with pytest.raises(OSError, match="takes too long"):
            found.addresses("node.test", port, 0, is_fresh=is_fresh)
    names.may_answer.set()
    for port in 1, 2:
        assert found.addresses("node.test", port, 60, is_fresh=False)[0][4] == ("127.0.0.1", port)
    assert names.asked == ["node.test"]
