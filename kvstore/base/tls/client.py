"""The client side of TLS: wrapping a socket, and interpreting its errors."""

import socket
import ssl
from collections.abc import Callable
from typing import Any

from kvstore.base.tls.certificates import client_context
from kvstore.base.tls.failures import describe_tls_error, speaks_plain
from kvstore.base.tls.names import server_names
from kvstore.base.tls.renewal import ClientFiles


class ClientTls:
    WOULD_BLOCK = (ssl.SSLWantReadError, ssl.SSLWantWriteError)
    server_names = staticmethod(server_names)

    def __init__(self, next_context: Callable[[], ssl.SSLContext], certificate: str | None = None) -> None:
        """`certificate` is the file to name if a server refuses this side."""
        self._next_context, self._certificate = next_context, certificate

    @classmethod
    def of_files(cls, ca: str | None, certificate: str | None = None, key: str | None = None) -> ClientTls:
        """Each connection uses the files as they are then. Raises CertificateError."""
        return cls(ClientFiles(client_context, ca, certificate, key).refresh, certificate)

    @property
    def context(self) -> ssl.SSLContext:
        """The context for a new connection."""
        return self._next_context()

    def wrap(self, connected: socket.socket, host: str) -> ssl.SSLSocket:
        """Run the handshake within the socket's timeout, unless that is 0. Raises OSError."""
        context = self.context
        options: Any = {"server_hostname": host, "do_handshake_on_connect": connected.gettimeout() != 0}
        if ssl.SSLSocket.__module__.startswith("gevent") and context.sslsocket_class is not ssl.SSLSocket:
            # The context was created before gevent patched `ssl`, so `wrap_socket` would return a socket that
            # blocks all greenlets. Create gevent's socket directly.
            patched: Any = ssl.SSLSocket
            made: ssl.SSLSocket = patched(connected, _context=context, **options)
            return made
        return context.wrap_socket(connected, **options)

    def readable(self, error: Exception) -> OSError:
        """Convert `error` to an OSError with a readable message."""
        if isinstance(error, ssl.SSLError):
            advice = ": leave out https://" if speaks_plain(error) else ""
            if self._certificate and self.is_refusal(error):
                advice = f": check {self._certificate}"
            return OSError(describe_tls_error(error) + advice)
        return error if isinstance(error, OSError) else OSError(str(error))

    @staticmethod
    def is_refusal(error: Exception | None) -> bool:
        """Whether the server rejected our certificate. In TLS 1.3 this error arrives only after a request was
        sent. The server has not read that request, so the request had no effect."""
        reason = error.reason or "" if isinstance(error, ssl.SSLError) else ""
        return "_ALERT_" in reason and ("CERTIFICATE" in reason or "UNKNOWN_CA" in reason)
