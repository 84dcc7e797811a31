"""Dramatiq with time limits, and gunicorn with recycled workers, run for minutes on one client each."""

import os
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.programs import installed
from tests.programs.redis.servers import real_redis, url_of
from tests.support.local_cluster import served_cluster
from tests.support.processes import until

pytestmark = [pytest.mark.programs, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[2]
PROGRAM = "tests.programs.shared_client"
RUN_S = 300
THREADS = 4


@contextmanager
def running(command, **options):
    arguments = [sys.executable, "-m", *command.split()]
    with subprocess.Popen(arguments, cwd=ROOT, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def pid_of_answer(listener):
    """Returns None if the connection is dropped, as gunicorn may do while it replaces a worker."""
    with (
        closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection,
        suppress(ConnectionError),
    ):
        connection.request("GET", "/")
        answer = connection.getresponse()
        assert answer.status == 200
        return int(answer.read())


def test_nothing_hangs_and_nothing_is_applied_twice(tmp_path, monkeypatch):
    with ExitStack() as stack:
        enter = stack.enter_context
        store = ",".join(enter(served_cluster(tmp_path)).client.values())
        monkeypatch.setenv("STORE", store)
        monkeypatch.setenv("BROKER", url_of(enter(real_redis(tmp_path)).address))
        monkeypatch.setenv("PYTHONPATH", str(installed.pypi(installed.DRAMATIQ)))
        kv, threads = enter(Client(store, timeout=60)), enter(ThreadPoolExecutor(THREADS))
        kv.fetch("PUT", "/v1/limits/policies/p", {"by": "user", "rate": "1000/second"})
        fd = (listener := enter(socket.create_server(("127.0.0.1", 0)))).fileno()
        web = f"gunicorn {PROGRAM}:app --preload -w 2 --threads {THREADS} --max-requests 40 -b fd://{fd}"
        servers = [
            enter(running(web, pass_fds=[fd])),
            enter(running(f"dramatiq {PROGRAM} -p 1 -t {THREADS}")),
        ]
        sender = enter(running(PROGRAM, stdin=subprocess.PIPE, bufsize=0))

        pids, end = [], time.monotonic() + RUN_S
        while time.monotonic() < end:
            sender.stdin.write(b"\n")
            pids += filter(None, threads.map(pid_of_answer, [listener] * THREADS))
            time.sleep(0.5)
        sender.stdin.close()
        until(lambda: kv.incr("present", 0).value == THREADS)
        for server in servers:
            server.terminate()
            assert server.wait(60) == 0

        interrupted, workers = int(kv.get("interrupted").value), set(pids)
        print(f"{interrupted} jobs were interrupted, and {len(workers)} workers served {len(pids)} requests")
        assert interrupted > 100
        assert len(workers) > 4
        assert int(kv.get("served").value) == len(pids)
        assert kv.count(prefix="left/") == 8 * len(workers)
        assert {item.value for item in kv.scan(prefix="once/")} == {b"1"}
