"""The client side of TLS: wrapping a socket, and interpreting its errors."""

from __future__ import annotations

import socket
import ssl
from typing import Any

from kvstore.base.tls.failures import describe_tls_error, speaks_plain


class ClientTls:
    WOULD_BLOCK = (ssl.SSLWantReadError, ssl.SSLWantWriteError)

    def __init__(self, context: ssl.SSLContext) -> None:
        self.context = context

    def wrap(self, connected: socket.socket, host: str) -> ssl.SSLSocket:
        """Run the handshake within the socket's timeout, unless that is 0. Raises OSError."""
        options: Any = {"server_hostname": host, "do_handshake_on_connect": connected.gettimeout() != 0}
        if (
            ssl.SSLSocket.__module__.startswith("gevent")
            and self.context.sslsocket_class is not ssl.SSLSocket
        ):
            # The context was created before gevent patched `ssl`, so `wrap_socket` would return a socket that
            # blocks all greenlets. Create gevent's socket directly.
            patched: Any = ssl.SSLSocket
            made: ssl.SSLSocket = patched(connected, _context=self.context, **options)
            return made
        return self.context.wrap_socket(connected, **options)

    @staticmethod
    def readable(error: Exception) -> OSError:
        """Convert `error` to an OSError with a readable message."""
        if isinstance(error, ssl.SSLError):
            advice = ": leave out https://" if speaks_plain(error) else ""
            return OSError(describe_tls_error(error) + advice)
        return error if isinstance(error, OSError) else OSError(str(error))

    @staticmethod
    def is_refusal(error: Exception | None) -> bool:
        """Whether the server rejected our certificate. In TLS 1.3 this error arrives only after a request was
        sent. The server has not read that request, so the request had no effect."""
        reason = error.reason or "" if isinstance(error, ssl.SSLError) else ""
        return "_ALERT_" in reason and ("CERTIFICATE" in reason or "UNKNOWN_CA" in reason)
