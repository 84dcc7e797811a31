"""A release does not wait for a renewal that a silent node holds."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.base.interruptions import Latch
from kvstore.client import Client, Unavailable
from kvstore.client.transport.exchange import Request, Send


def test_an_interrupt_ends_a_request_that_has_been_sent(monkeypatch):
    monkeypatch.setattr("kvstore.client.blocking.driver.INTERRUPT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as threads:
        address, end = f"127.0.0.1:{silent.getsockname()[1]}", Latch()
        with Client(address) as client:
            send = Send(address, Request("POST", "/", {}, b""), 30.0)
            renewal = threads.submit(client._driver.perform, send, end)
            with silent.accept()[0] as connection:
                end.set()
                with pytest.raises(Unavailable, match="interrupted"):
                    renewal.result()
                while connection.recv(1000):
                    pass
