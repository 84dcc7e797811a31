"""Runs nginx and HAProxy with the sample configurations in `deploy/`, with only their addresses changed."""

import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from chaos.targets.local import PROJECT, free_ports

DEPLOY = PROJECT / "deploy"
NODES = [f"127.0.0.1:{port}" for port in (7401, 7402, 7403)]
WAIT_S = 30.0

type Balancer = Callable[[list[str], Path], AbstractContextManager[int]]


def configured(sample: str, listens: str, nodes: list[str], directory: Path) -> tuple[Path, int]:
    """The sample with the test's addresses, and the port on which it listens."""
    text = (DEPLOY / sample).read_text()
    [port] = free_ports(1)
    for old, new in zip([listens, *NODES], [f"127.0.0.1:{port}", *nodes], strict=True):
        assert text.count(old) == 1, f"{old} in {sample}"
        text = text.replace(old, new)
    path = directory / sample
    path.write_text(text)
    return path, port


@contextmanager
def balancing(command: list[str], port: int, log: Path) -> Iterator[int]:
    with log.open("wb") as sink:
        process = subprocess.Popen(command, stdout=sink, stderr=sink)
        try:
            end = time.monotonic() + WAIT_S
            while True:
                assert process.poll() is None, log.read_text()
                try:
                    socket.create_connection(("127.0.0.1", port), timeout=1).close()
                    break
                except OSError:
                    assert time.monotonic() < end
                    time.sleep(0.02)
            yield port
        finally:
            process.terminate()
            process.wait(WAIT_S)


@contextmanager
def nginx(nodes: list[str], directory: Path) -> Iterator[int]:
    if shutil.which("nginx") is None:
        pytest.skip("nginx is not installed")
    path, port = configured("nginx.conf", "127.0.0.1:8080", nodes, directory)
    own = f"daemon off; master_process off; pid {directory}/pid; error_log stderr;"
    command = ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(path), "-g", own]
    with balancing(command, port, directory / "nginx.log"):
        yield port


@contextmanager
def haproxy(nodes: list[str], directory: Path, backup: str = "") -> Iterator[int]:
    if shutil.which("haproxy") is None:
        pytest.skip("haproxy is not installed")
    path, port = configured("haproxy.cfg", "127.0.0.1:8081", nodes[: len(NODES)], directory)
    for number, node in enumerate(nodes[len(NODES) :], len(NODES) + 1):
        path.write_text(f"{path.read_text()}  server n{number} {node}\n")
    if backup:
        path.write_text(f"{path.read_text()}  server standby {backup} backup\n")
    with balancing(["haproxy", "-db", "-f", str(path)], port, directory / "haproxy.log"):
        yield port
