"""Real servers that load an application, which uses the store at import, and then fork their workers."""

import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvstore.base.tls.certificates import Certificate
from kvstore.client import Client
from tests.support.certificates import Certificates
from tests.support.live_cluster import LiveCluster
from tests.support.local_cluster import served_cluster
from tests.support.processes import until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
UWSGI = shutil.which("uwsgi", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
GUNICORN = (sys.executable, "-m", "gunicorn", "app:app", "--preload", "-w", "3", "-b", "fd://{fd}")
GEVENT = (*GUNICORN, "-k", "gevent")

SERVERS = {
    "uwsgi": ("", (UWSGI, "--master", "--processes", "3", "--threads", "4", "--http-socket", "fd://{fd}",
                   "--module", "app:app", "--need-app", "--disable-logging")),
    "gunicorn": ("", (*GUNICORN, "--threads", "4")),
    "gevent": ("", GEVENT),
    "gevent-patched-first": ("from gevent import monkey; monkey.patch_all()", GEVENT),
}  # fmt: skip

APP = """
import json, os, time

from kvstore.apps import Cache, Experiments, Limiter, NearCache, breaker
from kvstore.apps.flags import experiments as flags
from kvstore.apps.limits import asking
from kvstore.client import Client
from kvstore.client.transport import plan

# A slow answer must cause neither a replay nor a fallback.
plan.ATTEMPT_S_MIN = flags.WAIT_S = 30
breaker.SILENCE_S = breaker.ELECTION_S = asking.SILENCE_S = asking.ELECTION_S = 30

kv = Client(os.environ["STORE"], timeout=30, tls=os.environ.get("CA"))
limiter, experiments, near, cache = Limiter(kv), Experiments(kv), NearCache(kv, prefix="cfg/"), Cache(9)

def use(name):
    return {
        "replayed": kv.put(f"order/{name}", "paid").replayed,
        "allowed": limiter.check(user=os.environ["USER_NAME"], timeout=30).allowed,
        "variant": experiments.variant("e", user="ann").name,
        "colour": near.get("cfg/colour").decode(),
        "loaded": cache.get_or_load("k", lambda key: time.sleep(0.1) or "v"),
    }

use("at-import")
cache.clear()

def app(environ, start_response):
    name = environ["PATH_INFO"][1:]
    body = json.dumps(use(name) if name else os.getpid()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with served_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield ",".join(cluster.client.values())


@contextmanager
def served(directory, command, program, **variables):
    """Serve the application, and provide a function that sends it a request."""
    (directory / "app.py").write_text(program)
    environment = os.environ | {"PYTHONPATH": str(ROOT), **variables}
    with socket.create_server(("127.0.0.1", 0), backlog=256) as listener:

        def get(name):
            with closing(http.client.HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
                connection.request("GET", f"/{name}")
                answer = connection.getresponse()
                assert answer.status == 200
                return json.loads(answer.read())

        fd = listener.fileno()
        arguments = [each.format(fd=fd) for each in command]
        options = {"cwd": directory, "env": environment, "pass_fds": [fd], "start_new_session": True}
        with subprocess.Popen(arguments, **options) as process:
            try:
                workers = set()
                while len(workers) < 2:
                    workers.add(get(""))
                yield get
            finally:
                os.killpg(process.pid, signal.SIGKILL)


def switch(kv, name):
    kv.fetch("PUT", "/v1/experiments/e", {"variants": {name: 1}})
    kv.put("cfg/colour", name)


@pytest.mark.parametrize("server", SERVERS)
def test_workers_lose_no_write_share_a_limit_and_follow_changes(address, server, tmp_path):
    first, command = SERVERS[server]
    if command[0] is None:
        pytest.skip("needs uwsgi: pip install pyuwsgi")
    names = [f"{server}/{number}" for number in range(24)]
    with Client(address, timeout=30) as kv, ThreadPoolExecutor(len(names)) as threads:
        kv.fetch("PUT", "/v1/limits/policies/p", {"by": "user", "rate": "11/hour", "on_outage": "closed"})
        for node in address.split(","):
            with Client(node, direct=False) as one:
                until(lambda: one.fetch("POST", "/v1/limits/peek", {"user": "ann"})["limits"])
        switch(kv, "old")
        with served(tmp_path, command, first + APP, STORE=address, USER_NAME=server) as get:
            switch(kv, "new")
            answers = list(threads.map(get, names))
            assert kv.count(prefix=f"order/{server}/") == len(names)
            assert sum(each.pop("allowed") for each in answers) == 10
            assert answers == [{"replayed": False, "variant": "new", "colour": "new", "loaded": "v"}] * 24
            switch(kv, "newer")
            until(lambda: {(each["variant"], each["colour"]) for each in threads.map(get, names)} == NEWER)


NEWER = {("newer", "newer")}


def test_a_tls_context_from_before_gevents_patch_blocks_no_worker(tmp_path):
    made = Certificates(tmp_path / "certs")
    with (
        LiveCluster(1, Certificate(made.node("n1")).accepting()) as cluster,
        Client(*cluster.endpoints, tls=made.ca) as kv,
    ):
        kv.fetch("PUT", "/v1/experiments/e", {"variants": {"a": 1}})
        kv.put("cfg/colour", "red")
        variables = {"STORE": cluster.endpoints[0], "CA": made.ca, "USER_NAME": "ann"}
        with served(tmp_path, GEVENT, APP, **variables) as get:
            assert [get(f"{number}")["variant"] for number in range(6)] == ["a"] * 6


WAITS = """
import sys
from kvstore.client import Client

kv = Client(sys.argv[1], timeout=3600)
kv.get("a")

from gevent import monkey; monkey.patch_all()
import gevent

pause = gevent.spawn(kv._driver.pause, 3600)
with kv.lock("jobs"):
    second = gevent.spawn(kv.lock("jobs").acquire)
    while not kv.fetch("GET", "/v1/locks/jobs")["waiting"]:
        gevent.sleep(0.01)
held = second.get()
worker = gevent.spawn(list, kv.queue("q"))
gevent.sleep(0)
kv.close()
print(pause.get(), worker.get(), held.is_held)
"""


def test_the_waits_of_a_client_from_before_gevents_patch_block_no_greenlet_and_end_at_close():
    with LiveCluster(1) as cluster:
        command = [sys.executable, "-c", WAITS, cluster.endpoints[0]]
        assert subprocess.check_output(command, cwd=ROOT, text=True, timeout=120) == "None [] False\n"
