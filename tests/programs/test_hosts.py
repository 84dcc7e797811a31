"""The application of `guest.py` runs in real servers, and leaves them no threads or files but its own."""

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path

import pytest
from celery import Celery

from kvstore.client import Client
from tests.programs.redis.servers import real_redis
from tests.support.local_cluster import served_cluster
from tests.support.processes import until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
GUEST = "tests.programs.guest"
GUNICORN = "-m gunicorn -b fd://{fd}"
UWSGI = "-c 'import pyuwsgi; pyuwsgi.run()' --master --threads 2 --need-app --http-socket fd://{fd}"
EVENTLET = f"""
import eventlet
eventlet.monkey_patch()
import eventlet.wsgi, os, socket, {GUEST} as guest
os.wait() if os.fork() else eventlet.wsgi.server(socket.socket(fileno={{fd}}), guest.wsgi)
"""
HOSTS = {
    "uwsgi": f"{UWSGI} --module {GUEST}:wsgi",
    "sync": f"{GUNICORN} {GUEST}:wsgi",
    "threads": f"{GUNICORN} {GUEST}:wsgi --threads 2",
    "gevent": f"{GUNICORN} {GUEST}:wsgi -k gevent",
    "preload": f"{GUNICORN} {GUEST}:wsgi --preload",
    "uvicorn": f"-m uvicorn {GUEST}:asgi --lifespan off --fd {{fd}}",
    "celery": f"-c 'import sys, {GUEST} as guest; guest.celery(sys.argv[1])' {{broker}}",
    "eventlet": f"-c '{EVENTLET}'",
    "django": f"{GUNICORN} {GUEST}:django()",
}
AT_IMPORT = {"uwsgi": " --py-call-uwsgi-fork-hooks", "django": " --preload"}
USES = 20
NODES = WATCHES = 3


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Of one node, so that the client probes the others."""
    with served_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        with Client(first := cluster.client["n1"], timeout=60) as kv:
            kv.fetch("PUT", "/v1/limits/policies/p", {"by": "user", "rate": "1000/second"})
            kv.fetch("PUT", "/v1/experiments/new", {"variants": {"on": 1}})
            kv.put("settings/colour", "red")
        yield first


@contextmanager
def hosted(command, directory, **variables):
    """Provides a function that calls `guest.serve` in the host's one worker."""

    def ask(what):
        if broker:
            return tasks.send_task("serve", [what]).get(60)
        with closing(HTTPConnection(*listening, timeout=60)) as connection:
            connection.request("GET", what)
            return json.load(connection.getresponse())

    with ExitStack() as stack:
        enter = stack.enter_context
        if broker := "{broker}" in command and f"redis://{enter(real_redis(directory)).address}":
            tasks = enter(Celery(broker=broker, backend=broker, set_as_current=False))
        fd = (listener := enter(socket.create_server(("127.0.0.1", 0)))).fileno()
        arguments = [sys.executable, *shlex.split(command.format(fd=fd, broker=broker))]
        variables["HOME"] = str(directory)  # for gunicorn's control socket
        options = {"cwd": ROOT, "env": os.environ | variables, "pass_fds": [fd], "start_new_session": True}
        stack.callback(os.killpg, enter(subprocess.Popen(arguments, **options)).pid, signal.SIGKILL)
        listening = listener.getsockname()
        listener.close()  # so that a host that dies refuses the request
        yield ask


@pytest.mark.parametrize("when", ["import", "worker"])
@pytest.mark.parametrize("host", HOSTS)
def test_the_application_works_and_leaks_nothing(address, host, when, tmp_path):
    if host == "uwsgi" and not find_spec("pyuwsgi"):
        pytest.skip("needs uwsgi: pip install pyuwsgi")
    command = HOSTS[host] + (AT_IMPORT.get(host, "") if when == "import" else "")
    first_use = "logging" if host == "django" else when
    with hosted(command, tmp_path, STORE=address, GUEST=f"{host}-{when}", FIRST_USE=first_use) as ask:
        before = ask("/count")
        assert ask("/get") == "red"
        if first_use == "worker":
            assert ask("/count")["names"] == []
        first = 1 if first_use == "worker" else 2
        assert [ask("/use") for _ in range(USES)] == list(range(first, first + USES))
        assert ask("/load") == ["v", "v"]

        def is_tidy():
            after = ask("/count")
            assert after["names"] == ["kvstore-following"] * WATCHES
            assert after["threads"] <= before["threads"] + WATCHES + 1  # The host may start its second.
            # At each node: a connection for calls and one for waits, and those of the watches' own requests.
            assert after["files"] <= before["files"] + WATCHES + NODES * (2 + WATCHES)
            return True

        until(is_tidy, ignoring=(AssertionError,))
