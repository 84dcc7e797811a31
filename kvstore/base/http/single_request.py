"""One blocking HTTP request to one node, without retries or failover: for probes, joins and scrapes."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from contextlib import ExitStack, closing, suppress
from typing import Any, NamedTuple

BODY_BYTES_MAX = 64 << 20


class NodeResponse(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes
    local_host: str
    """This machine's own IP address on the connection to the node."""


def request_once(
    address: tuple[str, int],
    path: str,
    timeout_s: float,
    *,
    method: str = "GET",
    document: Any = None,
    tls: ssl.SSLContext | None = None,
    token: str | None = None,
) -> NodeResponse:
    """Sends a request, with `document` as its JSON body. Raises OSError, also if the response is not HTTP."""
    headers = {} if document is None else {"Content-Type": "application/json"}
    if token is not None:
        headers["Authorization"] = f"Bearer {token}"
    try:
        # Use http.client, not urllib: urllib would go through a proxy set in the environment.
        with closing(
            http.client.HTTPConnection(*address, timeout=timeout_s)
            if tls is None
            else http.client.HTTPSConnection(*address, timeout=timeout_s, context=tls)
        ) as connection:
            connection.sock = _connect(address, timeout_s)
            if tls is not None:
                connection.sock = tls.wrap_socket(connection.sock, server_hostname=address[0])
            local_host = connection.sock.getsockname()[0]
            connection.request(method, path, None if document is None else json.dumps(document), headers)
            response = connection.getresponse()
            return NodeResponse(response.status, response.headers, response.read(BODY_BYTES_MAX), local_host)
    except http.client.HTTPException as error:
        raise ConnectionError(str(error) or type(error).__name__) from error


def _connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
    """An address gets only a share of the timeout, unless it is the last. The look-up is limited by the
    system's resolver alone, so that a slow one is not given up again and again."""
    places = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)
    for place in places[:-1]:
        with suppress(OSError):
            return _connect_to(place, timeout_s / len(places), timeout_s)
    return _connect_to(places[-1], timeout_s, timeout_s)


def _connect_to(place: Any, connect_s: float, timeout_s: float) -> socket.socket:
    with ExitStack() as stack:
        made = stack.enter_context(socket.socket(*place[:3]))
        made.settimeout(connect_s)
        made.connect(place[4])
        made.settimeout(timeout_s)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stack.pop_all()
    return made
