"""A server listens at each address of its name once, and only at those that the machine has."""

import errno
import socket

import pytest

from kvstore.base.config import NodeConfig
from kvstore.base.tcp.binding import bindable
from kvstore.server.listening import loopback_warnings

ELSEWHERE = "192.0.2.77"


def resolve_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, 0)) for each in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)


def test_duplicates_and_addresses_of_other_machines_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_to(monkeypatch, "127.0.0.1", ELSEWHERE, "127.0.0.1", "127.0.0.2")
    assert bindable("db1") == ["127.0.0.1", "127.0.0.2"]


def test_a_name_without_an_address_here_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_to(monkeypatch, ELSEWHERE)
    with pytest.raises(OSError, match=f"Errno {errno.EADDRNOTAVAIL}"):
        bindable("db1")


@pytest.mark.parametrize(
    ("host", "bind", "count"),
    [("db1", None, 1), ("db1", "0.0.0.0", 0), ("localhost", None, 0), ("127.0.1.1", None, 0)],
)
def test_a_node_says_that_its_name_stands_for_loopback(
    monkeypatch: pytest.MonkeyPatch, host: str, bind: str | None, count: int
) -> None:
    resolve_to(monkeypatch, "127.0.1.1")
    found = loopback_warnings(NodeConfig(id="n1", client=f"{host}:7401", peer=f"{host}:7501", bind=bind))
    assert ["db1 stands for 127.0.1.1" in each for each in found] == [True] * count
