"""An HTTP proxy for one node, which delays or drops the answers that a test chooses."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

WAIT_S = 60


@dataclass
class Trap:
    """Catches the next request whose first line or body has `text`. The node gets that request."""

    text: bytes
    drops: bool
    answered: threading.Event = field(default_factory=threading.Event)
    released: threading.Event = field(default_factory=threading.Event)


class LossyProxy(ThreadingHTTPServer):
    """Each connection carries one request, because browsers repeat a request if a reused one breaks."""

    request_queue_size = 64

    def __init__(self, target_url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.target = urlsplit(target_url)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.traps: list[Trap] = []
        self.upstreams: list[socket.socket] = []

    def drop(self, text: bytes) -> None:
        self.traps.append(Trap(text, drops=True))

    @contextmanager
    def delayed(self, text: bytes) -> Iterator[Trap]:
        """Holds the answer back until the block ends."""
        self.traps.append(trap := Trap(text, drops=False))
        try:
            yield trap
        finally:
            trap.released.set()


@contextmanager
def lossy_proxy(target_url: str) -> Iterator[LossyProxy]:
    with LossyProxy(target_url) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            for each in proxy.upstreams:
                with suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)


class _Forwarder(BaseHTTPRequestHandler):
    server: LossyProxy

    def forward(self) -> None:
        proxy, line = self.server, self.raw_requestline
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if trap := next((each for each in proxy.traps if each.text in line + body), None):
            proxy.traps.remove(trap)
        headers = dict(self.headers) | {"Connection": "close"}
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items()).encode("latin-1")
        with suppress(OSError), socket.create_connection((proxy.target.hostname, proxy.target.port)) as node:
            proxy.upstreams.append(node)
            node.sendall(line + head + b"\r\n" + body)
            while piece := node.recv(65536):
                if trap:
                    trap.answered.set()
                    if trap.drops or not trap.released.wait(WAIT_S):
                        return
                self.wfile.write(piece)

    do_GET = do_POST = do_PUT = do_DELETE = forward
