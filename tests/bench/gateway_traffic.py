"""TLS, streams, WebSockets and a lone caller through this tree's gateway, beside that of another commit.

    python -m tests.bench.gateway_traffic 4604a584

The two gateways take turns. For each kind of traffic it prints the medians of this tree's rate, and of its
processor time per request or piece, as multiples of the commit's. Needs wrk and nginx.
"""

import argparse
import re
import socket
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.bench.gateway_compare import run_wrk
from tests.bench.gateway_rate import ANSWER, ROOT, gateway, nginx, tree_of
from tests.bench.processes import cpu_s
from tests.support.certificates import Certificates

TLS = "tls: {certificate: certs/gw.crt, key: certs/gw.key}"
UPGRADE = b"Upgrade: websocket\r\nConnection: Upgrade\r\n"
MESSAGE, MASKED_MESSAGE = b"\x82\x40" + bytes(64), b"\x82\xc0" + bytes(68)
PIECES_S = 0.3

type Load = Callable[[int], tuple[int, float]]
"""Sends traffic to a port. Returns the number of requests or pieces, and their rate."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Other traffic than plain requests, beside a commit.")
    parser.add_argument("commit")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        Certificates(directory / "certs").node("gw")
        trees = ROOT, tree_of(options.commit, directory)
        answering = stack.enter_context(nginx(directory, 1, ANSWER, "off", backend=1))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(30)
        streams = {
            "32 streams, 64 B": partial(pieces, listener, 32, 64),
            "1 stream, 64 B": partial(pieces, listener, 1, 64),
            "4 streams, 32 KiB": partial(pieces, listener, 4, 32_768),
            "32 WebSockets": partial(pieces, listener, 32, None),
            "1 WebSocket": partial(pieces, listener, 1, None),
        }
        for backend, more, loads in (
            (answering, TLS, {"TLS, 16 callers": partial(requests, "https", 16, 3)}),
            (answering, "", {"1 caller": partial(requests, "http", 1, 1)}),
            (listener.getsockname()[1], "", streams),
        ):
            with ExitStack() as running:
                both = [running.enter_context(gateway(directory, each, backend, 1, more)) for each in trees]
                for name, load in loads.items():
                    rounds = [ratios(load, both) for _ in range(options.rounds)]
                    rate, cost = map(statistics.median, zip(*rounds, strict=True))
                    print(f"{name:18} rate {rate:.2f}  processor time {cost:.2f}", flush=True)


def ratios(load: Load, gateways: list[tuple[int, int]]) -> list[float]:
    found = []
    for port, pid in gateways:
        before_s = cpu_s(pid)
        count, rate = load(port)
        found.append((rate, (cpu_s(pid) - before_s) / count))
    return [ours / theirs for ours, theirs in zip(*found, strict=True)]


def requests(scheme: str, connections: int, seconds: int, port: int) -> tuple[int, float]:
    output = run_wrk(f"-c{connections}", f"-d{seconds}s", f"{scheme}://127.0.0.1:{port}/x")
    return int(re.search(r"(\d+) requests in", output)[1]), float(re.search(r"sec:\s*([\d.]+)", output)[1])


def pieces(listener: socket.socket, connections: int, size: int | None, port: int) -> tuple[int, float]:
    """Plays callers and backend. Streams carry pieces of `size` bytes, and without a size WebSockets echo."""
    if size is None:
        asked, answer = UPGRADE, b"101 Switching\r\nSec-WebSocket-Accept: x\r\n" + UPGRADE
    else:
        asked, answer = b"", b"200 OK\r\nContent-Type: text/event-stream\r\nContent-Length: %d\r\n" % 10**15
    with ExitStack() as stack:
        callers, backends = [], []
        for _ in range(connections):
            callers.append(stack.enter_context(socket.create_connection(("127.0.0.1", port), 30)))
            callers[-1].sendall(b"GET /x HTTP/1.1\r\nHost: x\r\n%b\r\n" % asked)
            backends.append(stack.enter_context(listener.accept()[0]))
            backends[-1].settimeout(30)
            backends[-1].recv(65_536)
            backends[-1].sendall(b"HTTP/1.1 %b\r\n" % answer)
            callers[-1].recv(65_536)
        count, began = 0, time.perf_counter()
        while (took_s := time.perf_counter() - began) < PIECES_S:
            if size is None:
                carry(MASKED_MESSAGE, callers, backends)
            carry(MESSAGE if size is None else bytes(size), backends, callers)
            count += connections
        return count, count / took_s


def carry(piece: bytes, senders: list[socket.socket], receivers: list[socket.socket]) -> None:
    for each in senders:
        each.sendall(piece)
    for each in receivers:
        missing = len(piece)
        while missing:
            if not (received := each.recv(missing)):
                raise SystemExit("void: the gateway closed a connection")
            missing -= len(received)


if __name__ == "__main__":
    main()
