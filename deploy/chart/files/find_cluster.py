"""Waits until a pod with an empty volume knows whether to found a cluster or to join one.

    find_cluster.py POD NODES_SERVICE CLIENT_SERVICE IP

Silence never means that there is no cluster: its pods may all be restarting. So the pods that are no founders
answer that they are empty, and a founder waits for that answer from each. The founders' nodes check each
other. In the end this runs `start` again, with EMPTY_VOLUME set to "found" or "join".

It imports nothing of kvstore, because the chart may be used with another release's image.
"""

import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException, HTTPResponse
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

PORT = 7401
EMPTY = "KV-Empty-Pod"
ANSWER_S = 3
AGAIN_S = 1
ROUNDS_MIN = 3
"""The Service may still route to a node that has just stopped, and a founder's id cannot be taken back."""
FILES = Path(__file__).parent


def decide(pod: str, nodes: str, clients: str, ip: str) -> str:
    if not is_founder(pod):
        answer(ip, lambda path: 503, {EMPTY: pod})
    rounds, logged = 0, ""
    # The Service routes only to ready nodes, so a node's response, even a 503, proves that a cluster exists.
    while (response := ask(clients)) is None or response.getheader(EMPTY):
        reason = "this pod joins it"
        if is_founder(pod):
            pods, rounds = all_pods(pod, nodes), rounds + 1
            silent = [each for each in pods if not is_founder(each) and not is_empty(each, nodes)]
            if not silent and (rounds >= ROUNDS_MIN or pods == [pod]):
                return "found"
            reason = f"{', '.join(silent) or 'another founder'} may have its data"
        if reason != logged:
            sys.stderr.write(f"{pod} has an empty volume, and waits for a cluster at {clients}: {reason}\n")
            logged = reason
        time.sleep(AGAIN_S)
    return "join"


def is_founder(pod: str) -> bool:
    return f"id: {pod}\n" in (FILES / "cluster.yaml").read_text()


def all_pods(pod: str, nodes: str) -> list[str]:
    """After `kubectl scale` there are more than the chart knows of, but each running one has an address."""
    try:
        running_count = len(socket.getaddrinfo(nodes, PORT, type=socket.SOCK_STREAM))
    except OSError:
        running_count = 0
    count = max(int((FILES / "pods").read_text()), running_count)
    return [f"{pod.rpartition('-')[0]}-{number}" for number in range(count)]


def is_empty(pod: str, nodes: str) -> bool:
    """The answer names its pod, because an outdated DNS record may lead to another one."""
    response = ask(f"{pod}.{nodes}")
    return response is not None and response.getheader(EMPTY) == pod


def ask(host: str) -> HTTPResponse | None:
    connection = HTTPConnection(host, PORT, timeout=ANSWER_S)
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse()
    except OSError, HTTPException:
        return None
    finally:
        connection.close()


def answer(ip: str, status_of: Callable[[str], int | None], headers: dict[str, str]) -> None:
    class Handler(BaseHTTPRequestHandler):
        timeout = ANSWER_S

        def do_GET(self) -> None:
            if status := status_of(self.path):
                self.send_response_only(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.end_headers()

        def send_error(self, *_: object, **__: object) -> None:
            """Clients would take an error for the cluster's answer. After silence they try another node."""

    class Server(ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True
        address_family = socket.AF_INET6 if ":" in ip else socket.AF_INET

    threading.Thread(target=Server((ip, PORT), Handler).serve_forever, daemon=True).start()


if __name__ == "__main__":
    # The first process of a container ignores the signals that it does not handle.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    os.environ["EMPTY_VOLUME"] = decide(*sys.argv[1:])
    os.execvp("sh", ["sh", str(FILES / "start"), *sys.argv[1:]])
