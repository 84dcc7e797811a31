"""Opens one blocking connection to a host, which may have several addresses."""

import socket
import ssl
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from kvstore.base.tls.names import server_names

type LookUp = Callable[[str, int, float], list[Any]]
"""Given a host, a port and a timeout, returns what `getaddrinfo` would. Raises OSError."""


def patient_look_up(host: str, port: int, _timeout_s: float) -> list[Any]:
    """Limited by the system's resolver alone, so that a slow one is not given up again and again."""
    return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))


def dial(
    address: tuple[str, int], timeout_s: float, tls: ssl.SSLContext | None, look_up: LookUp = patient_look_up
) -> socket.socket:
    """Returns a socket with the timeout `timeout_s`. Raises OSError."""
    places = look_up(*address, timeout_s)
    *names, last = server_names(address[0], has_tls=tls is not None)
    for name in names:
        with suppress(ssl.SSLError):
            return _dial_any(places, timeout_s, tls, name)
    return _dial_any(places, timeout_s, tls, last)


def _dial_any(places: list[Any], timeout_s: float, tls: ssl.SSLContext | None, name: str) -> socket.socket:
    """An address gets only a share of the timeout to accept and to shake hands, unless it is the last."""
    for place in places[:-1]:
        try:
            made = _dial_one(place, timeout_s / len(places), tls, name)
        except OSError as error:
            # A server that has rejected the handshake is not dead, and its reason must not be lost.
            if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError):
                raise
        else:
            made.settimeout(timeout_s)
            return made
    return _dial_one(places[-1], timeout_s, tls, name)


def _dial_one(place: Any, timeout_s: float, tls: ssl.SSLContext | None, name: str) -> socket.socket:
    with ExitStack() as stack:
        made = stack.enter_context(socket.socket(*place[:3]))
        made.settimeout(timeout_s)
        made.connect(place[4])
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            made = tls.wrap_socket(made, server_hostname=name)
        stack.pop_all()
    return made
