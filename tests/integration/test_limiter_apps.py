"""Applications that share rate limits through real nodes: unmodified flask-limiter and slowapi in two
processes, and our own limiter while a node dies."""

import asyncio
import http.client
import os
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Barrier

import pytest

from kvstore.apps import AsyncLimiter
from kvstore.client import AsyncClient
from tests.support.local_cluster import LocalCluster, served_cluster

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
LIMIT = 20

FLASK = """
import os

from flask import Flask
from flask_limiter import Limiter

import kvstore.apps.limits_storage

app = Flask(__name__)
limiter = Limiter(
    lambda: "everybody", app=app, storage_uri=os.environ["STORAGE"], strategy=os.environ["STRATEGY"],
    headers_enabled=True,
)

@app.get("/")
@limiter.limit("20/minute")
def hello():
    return "hello"

@app.get("/process")
def process():
    return str(os.getpid())
"""

SLOWAPI = """
import os

from fastapi import FastAPI, Request
from slowapi import Limiter, _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded

import kvstore.apps.limits_storage

limiter = Limiter(
    lambda request: "everybody", storage_uri=os.environ["STORAGE"], strategy=os.environ["STRATEGY"]
)
app = FastAPI()
app.state.limiter = limiter
app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)

@app.get("/")
@limiter.limit("20/minute")
def hello(request: Request):
    return "hello"

@app.get("/process")
def process():
    return os.getpid()
"""

SERVERS = {
    "flask-limiter": (FLASK, ("gunicorn", "app:app", "-w", "2", "--threads", "16", "-b", "fd://{fd}")),
    "slowapi": (SLOWAPI, ("uvicorn", "app:app", "--workers", "2", "--fd", "{fd}")),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with served_cluster(tmp_path_factory.mktemp("cluster")) as served:
        yield served


@contextmanager
def served(kind: str, directory: Path, cluster: LocalCluster, strategy: str) -> Iterator[int]:
    """Run an application in two processes, and provide its port."""
    program, command = SERVERS[kind]
    (directory / "app.py").write_text(program)
    environment = os.environ | {
        "STORAGE": f"kvstore://{','.join(cluster.client.values())}",
        "STRATEGY": strategy,
        "PYTHONPATH": str(ROOT),
    }
    with socket.create_server(("127.0.0.1", 0), backlog=256) as listener:
        fd = listener.fileno()
        arguments = [each.format(fd=fd) for each in command]
        with subprocess.Popen(
            [sys.executable, "-m", *arguments], cwd=directory, env=environment, pass_fds=[fd]
        ) as process:
            try:
                processes: set[bytes] = set()
                while len(processes) < 2:
                    assert process.poll() is None, "the server has ended"
                    processes.add(get(listener.getsockname()[1], "/process")[1])
                yield listener.getsockname()[1]
            finally:
                process.terminate()


def get(port: int, path: str = "/") -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


@pytest.mark.parametrize(
    ("kind", "strategy"),
    [("flask-limiter", "moving-window"), ("flask-limiter", "fixed-window"), ("slowapi", "moving-window")],
)
def test_of_three_times_as_many_calls_at_once_exactly_the_limit_passes(
    cluster: LocalCluster, kind: str, strategy: str, tmp_path: Path
) -> None:
    barrier = Barrier(3 * LIMIT)

    def call(port: int) -> tuple[int, bytes]:
        barrier.wait()
        return get(port)

    with served(kind, tmp_path, cluster, strategy) as port, ThreadPoolExecutor(3 * LIMIT) as threads:
        answers = list(threads.map(call, [port] * 3 * LIMIT))
    assert Counter(status for status, _ in answers) == {200: LIMIT, 429: 2 * LIMIT}


async def in_force(address: str) -> None:
    """Wait until a node enforces the policies, which takes up to a second after a change."""
    async with AsyncClient(address, direct=False) as node:
        while not (await node.fetch("POST", "/v1/limits/peek", {"user": "ann"}, timeout=30))["limits"]:
            await asyncio.sleep(0.01)


async def test_the_limit_holds_while_a_node_dies(cluster: LocalCluster) -> None:
    policy = {"by": "user", "rate": 300, "period": "hour", "on_outage": "closed"}
    admitted = dict.fromkeys(("ann", "bob", "eve", "joe"), 0)

    async def ask(limiter: AsyncLimiter, user: str) -> None:
        """Send checks until the rate limit refuses one."""
        while True:
            verdict = await limiter.check(user=user)
            if not verdict.allowed and verdict.status == 429:
                return
            admitted[user] += verdict.allowed
            await asyncio.sleep(0)

    async with AsyncClient(*cluster.client.values()) as kv, AsyncLimiter(kv) as limiter:
        await kv.fetch("PUT", "/v1/limits/policies/calls", policy, timeout=30)
        for address in cluster.client.values():
            await in_force(address)
        async with asyncio.TaskGroup() as tasks:
            for user in [*admitted] * 4:
                tasks.create_task(ask(limiter, user))
            while sum(admitted.values()) < 100:
                await asyncio.sleep(0.01)
            before = sum(admitted.values())
            cluster.kill(cluster.names[0])
    cluster.start(cluster.names[0])
    assert before < sum(admitted.values())
    assert max(admitted.values()) <= 300
