"""A blocking RESP2 connection. Unlike a general client, it never repeats a command, converts no reply, and
reads a reply of any size in bounded memory. A thread keeps it from being closed as idle while kvctl waits
for the other side of the copy, or for the user."""

import socket
import ssl
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from kvstore.base.tcp.dial import dial
from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure
from kvstore.cli.keys.redis_copy.urls import Server

type Words = Sequence[bytes]

REPLIES_BYTES_MAX = 32 << 20
"""The most bytes of one pipeline's replies that are kept in memory. A reply that does not fit is read and
dropped."""
_ITEM_BYTES = 64
"""The memory of one item of a reply, beside its text."""
_CHUNK_BYTES = 1 << 16
_DEPTH_MAX = 8
_CONNECT_S_MAX = 5.0
_KEEPALIVE_S = 0.5
"""Half of the shortest `timeout` that a Redis can have."""


class Error(NamedTuple):
    """An error reply."""

    text: str

    @property
    def code(self) -> str:
        return self.text.partition(" ")[0]


OVERSIZED = Error(f"too large: a part of it has more than {REPLIES_BYTES_MAX >> 20} MiB")


class Unavailable(Exception):
    """The server cannot be used now. Commands that were sent may have run, or may still run."""


class Connection:
    def __init__(self, server: Server, timeout_s: float) -> None:
        """Connects and logs in. Raises Unavailable, or Failure if another attempt would not help."""
        self.server = server
        self._room_bytes = 0
        try:
            self._socket = dial((server.host, server.port), min(timeout_s, _CONNECT_S_MAX), server.tls)
        except ssl.SSLCertVerificationError as error:
            raise Failure(
                f"the certificate of {server} is not trusted: {error.verify_message}",
                next_step="name its CA: rediss://…?ssl_ca_certs=FILE",
            ) from error
        except OSError as error:
            raise Unavailable(f"{server}: {error.strerror or error}") from error
        self._socket.settimeout(timeout_s)
        self._stream = self._socket.makefile("rb")
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._failure: Unavailable | None = None
        try:
            self._log_in()
        except BaseException:
            self.close()
            raise
        threading.Thread(target=self._keep_alive, name="redis-keepalive", daemon=True).start()

    def _keep_alive(self) -> None:
        with suppress(Unavailable):
            while not self._closed.wait(_KEEPALIVE_S):
                # Unlike PING, HELLO is allowed to every user.
                self.exchange([[b"HELLO", b"2"]])

    def _log_in(self) -> None:
        user, password = self.server.user, self.server.password
        if not (user or password):
            return
        [reply] = self.exchange([[b"AUTH", user, password] if user else [b"AUTH", password]])
        # The text of the error is not shown, because it may quote the password.
        if isinstance(reply, Error):
            if reply.code in ("LOADING", "TRYAGAIN") or "max number of clients" in reply.text:
                raise Unavailable(f"{self.server} is not ready")
            if "without any password configured" not in reply.text:
                raise Failure(
                    f"{self.server} does not accept the user or the password",
                    exit_codes.DENIED,
                    "write redis://USER:PASSWORD@HOST, or redis://:PASSWORD@HOST for the default user",
                )
            output.warn(f"{self.server} has no password, so the given one is not used")

    def close(self) -> None:
        self._closed.set()
        with suppress(OSError):
            # This ends a keepalive that waits for its reply. The method of a TLS socket is not thread-safe.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
        with self._lock, suppress(OSError):
            self._stream.close()
            self._socket.close()

    def exchange(self, commands: Sequence[Words]) -> list[Any]:
        """Sends a pipeline. Each reply is bytes, an int, None, a list or an `Error`. Raises Unavailable."""
        with self._lock:
            # After a failure, a late reply would be taken for that of the next command.
            if self._failure is None:
                try:
                    return self._exchange(commands)
                except Unavailable as error:
                    self._failure = error
            raise self._failure

    def _exchange(self, commands: Sequence[Words]) -> list[Any]:
        parts = []
        for words in commands:
            parts.append(b"*%d\r\n" % len(words))
            parts += [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
        replies, room_bytes = list[Any](), REPLIES_BYTES_MAX
        try:
            self._socket.sendall(b"".join(parts))
            for _ in commands:
                self._room_bytes = room_bytes
                reply = self._read(0)
                if self._room_bytes < 0:
                    reply = OVERSIZED
                else:
                    room_bytes = self._room_bytes
                replies.append(reply)
        except OSError as error:
            # Before Redis closes a connection, it may send the reason as an error reply, for example in
            # protected mode. Prefer that text to the socket's error.
            reason = replies[-1].text if replies and isinstance(replies[-1], Error) else error.strerror
            raise Unavailable(f"{self.server}: {reason or error}") from error
        except ValueError:
            raise Unavailable(f"{self.server} does not answer in Redis' protocol") from None
        return replies

    def _read(self, depth: int) -> Any:
        line = self._stream.readline(_CHUNK_BYTES)
        if not line.endswith(b"\n") and len(line) < _CHUNK_BYTES:
            raise ConnectionError("the connection was closed")
        kind, text = line[:1], line[1:-2]
        self._room_bytes -= _ITEM_BYTES + len(text)
        if kind == b"$":
            return None if (length := int(text)) < 0 else self._read_string(length)
        if kind == b"*" and depth < _DEPTH_MAX:
            items = (self._read(depth + 1) for _ in range(int(text)))
            return [each for each in items if self._room_bytes >= 0]
        if kind == b":":
            return int(text)
        if kind == b"+":
            return text
        if kind == b"-":
            return Error(output.printable(text, 300))
        raise ValueError

    def _read_string(self, length: int) -> bytes:
        self._room_bytes -= length
        while self._room_bytes < 0 and length > _CHUNK_BYTES and self._stream.read(_CHUNK_BYTES):
            length -= _CHUNK_BYTES
        text = self._stream.read(length if self._room_bytes >= 0 else min(length, _CHUNK_BYTES))
        if self._stream.read(2) != b"\r\n":
            raise ConnectionError("the connection was closed")
        return text


def fields_of(reply: list[Any]) -> dict[bytes, Any]:
    """Converts a map, which RESP2 sends as a flat list of names and values, to a dict."""
    return dict(zip(reply[::2], reply[1::2], strict=True))
