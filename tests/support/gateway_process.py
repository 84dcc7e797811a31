"""`kvgateway` as a process, and services behind it."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from chaos.targets.local import free_ports
from kvstore.client.aio import listening
from tests.support.processes import patch_new_processes, until

WAIT_S = 30.0


class Service(ThreadingHTTPServer):
    """Answers a request for the key set with `jwks`, and every other request with its own name."""

    daemon_threads = True

    def __init__(self, name: str, jwks: bytes = b"") -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.name = name.encode()
        self.jwks = jwks
        self.asked: list[str] = []
        """Paths of the received requests."""
        self.last_headers: Mapping[str, str] = {}
        self.url = f"http://127.0.0.1:{self.server_port}"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.asked.append(self.path)
        self.server.last_headers = self.headers
        content = self.server.jwks if self.path == "/jwks" else self.server.name
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_GET

    def log_message(self, *arguments: object) -> None: ...


@contextmanager
def service(name: str, jwks: bytes = b"") -> Iterator[Service]:
    with Service(name, jwks) as running:
        thread = threading.Thread(target=running.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield running
        finally:
            running.shutdown()
            thread.join()


class Process:
    def __init__(
        self, directory: Path, config: str | None, *arguments: str, probe: str = "/readyz", **environment: str
    ) -> None:
        self.port, self.admin_port = free_ports(2)
        self.file, self.out, self.err = (directory / name for name in ("gateway.yaml", "out", "err"))
        command = [sys.executable, "-m", "kvstore.gateway", *arguments]
        if config is not None:
            self.file.write_text(config)
            command += ["--config", str(self.file)]
        addresses = {
            "KVGATEWAY_LISTEN": f"127.0.0.1:{self.port}",
            "KVGATEWAY_ADMIN": f"127.0.0.1:{self.admin_port}",
        }
        with self.out.open("wb") as out, self.err.open("wb") as err:
            self.process = subprocess.Popen(
                command, stdout=out, stderr=err, env=os.environ | addresses | environment
            )
        until(lambda: self.process.poll() is not None or self.admin(probe)[0] == 200)

    def ask(self, path: str, method: str = "GET", **headers: str) -> tuple[int, bytes]:
        return exchange(self.port, method, path, headers)

    def admin(self, path: str) -> tuple[int, bytes]:
        return exchange(self.admin_port, "GET", path, {})

    def readiness(self) -> dict:
        return json.loads(self.admin("/readyz?verbose=1")[1])

    def stop(self) -> int:
        """Stop the gateway without the delay for load balancers."""
        for _ in range(2):
            self.process.send_signal(signal.SIGTERM)
            time.sleep(0.1)
        return self.process.wait(WAIT_S)


def exchange(port: int, method: str, path: str, headers: dict[str, str]) -> tuple[int, bytes]:
    """Status and body; 0 if there was no answer."""
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read()
    except OSError, HTTPException:
        return 0, b""
    finally:
        connection.close()


@contextmanager
def gateway(directory: Path, config: str | None, *arguments: str, **environment: str) -> Iterator[Process]:
    running = Process(directory, config, *arguments, **environment)
    try:
        assert running.process.poll() is None, running.err.read_text()
        yield running
    finally:
        running.process.kill()
        running.process.wait()


SLOW_CLOCK = {"STEP_S": listening.TICK_S / 100, "READ_TURNS": 50_000}


def slow_down_limiters(monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
    """For exact counts: new gateways do not take half a second of a node's silence for an outage."""
    patch_new_processes(monkeypatch, directory, listening, **SLOW_CLOCK)


def to(url: str) -> str:
    return f"backends: {{b: {{urls: ['{url}']}}}}\nroutes: [{{match: /*, backend: b, auth: none}}]\n"
