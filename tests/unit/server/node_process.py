"""A node in a process of its own."""

import http.client
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chaos.targets.local import free_ports

WAIT_S = 60.0


class Process:
    def __init__(self, directory: Path, *settings: str) -> None:
        self.client, peer = free_ports(2)
        self.directory = directory
        (directory / "cluster.yaml").write_text(
            "\n".join(
                [
                    "cluster: demo",
                    "replication: 1",
                    "shards: 2",
                    "storage: {engine: memory}",
                    *settings,
                    "nodes:",
                    f'  - {{id: n1, client: "127.0.0.1:{self.client}", peer: "127.0.0.1:{peer}"}}',
                ]
            )
        )
        self.log = directory / "log"

    @contextmanager
    def running(self, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
        with self.log.open("wb") as log:
            arguments = [sys.executable, "-m", "kvstore.node", "--config", "cluster.yaml", "--node", "n1"]
            process = subprocess.Popen(
                arguments,
                cwd=self.directory,
                stdout=log,
                stderr=log,
                env=os.environ | {"KVSTORE_TIMEOUTS_FOUNDING_S": "0"} | environment,
            )
            try:
                yield process
            finally:
                process.kill()
                process.wait(WAIT_S)

    def ask(self, method: str, target: str, body: bytes = b"") -> tuple[int, bytes]:
        connection = http.client.HTTPConnection("127.0.0.1", self.client, timeout=10)
        try:
            connection.request(method, target, body)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def wait_until_ready(self, process: subprocess.Popen[bytes]) -> None:
        end = time.monotonic() + WAIT_S
        while time.monotonic() < end:
            assert process.poll() is None, self.log.read_text()
            try:
                if self.ask("GET", "/readyz")[0] == 200:
                    return
            except OSError:
                pass
            time.sleep(0.05)
        raise AssertionError(f"not ready: {self.log.read_text()}")
