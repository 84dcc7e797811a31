import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvstore.base.http.single_request import request_once
from tests.support.names import Dns


@contextmanager
def answering(response: bytes, request_end: bytes) -> Iterator[tuple[tuple[str, int], bytearray]]:
    """Serves one connection on loopback. Yields its address and the request that it receives."""
    received = bytearray()
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(10.0)

        def serve() -> None:
            with server.accept()[0] as connection:
                while not received.endswith(request_end) and (data := connection.recv(4096)):
                    received.extend(data)
                connection.sendall(response)

        thread = threading.Thread(target=serve)
        thread.start()
        yield server.getsockname(), received
        thread.join()


def test_document_and_token_are_sent_and_any_status_is_returned() -> None:
    with answering(b"HTTP/1.1 503 No\r\nContent-Length: 2\r\n\r\nno", b'{"a": 1}') as (address, received):
        response = request_once(address, "/x", 10.0, method="POST", document={"a": 1}, token="t")
    assert (response.status, response.body, response.local_host) == (503, b"no", "127.0.0.1")
    assert received.startswith(b"POST /x HTTP/1.1\r\n")
    assert b"Authorization: Bearer t\r\n" in received
    assert b"Content-Type: application/json\r\n" in received


def test_a_response_that_is_not_http_raises_oserror() -> None:
    with answering(b"SSH-2.0\r\n", b"\r\n\r\n") as (address, _), pytest.raises(OSError, match="SSH"):
        request_once(address, "/x", 10.0)


def test_a_dead_address_takes_only_its_share_of_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    Dns(monkeypatch).records["node.test"] = ["127.0.0.2", "127.0.0.1"]
    connect, waited = socket.socket.connect, []

    def time_out_at_once(made: socket.socket, place: tuple[str, int]) -> None:
        if place[0] == "127.0.0.2":
            waited.append(made.gettimeout())
            raise TimeoutError
        connect(made, place)

    monkeypatch.setattr(socket.socket, "connect", time_out_at_once)
    with answering(b"HTTP/1.1 204 No\r\n\r\n", b"\r\n\r\n") as (address, _):
        assert (request_once(("node.test", address[1]), "/x", 10.0).status, waited) == (204, [5.0])
