"""A site with the guide's settings and grants, under real servers, on three nodes with TLS. `-s` prints
how long requests paused."""

import os
import socket
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx
import pytest

from chaos.targets.local import PROJECT
from kvstore.client import Client
from tests.programs.running import WAIT_S, Program, eventually, output_of
from tests.support.certificates import Certificates
from tests.support.local_cluster import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SITE = "tests.programs.django.shop"
SERVERS = {
    "gunicorn": f"gunicorn {SITE}:wsgi --preload --workers 2 --threads 4 --bind fd://{{fd}}",
    "uvicorn": f"uvicorn {SITE}:asgi --no-access-log --lifespan off --fd {{fd}}",
}
KILL_COUNT = 10


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """The cluster, and the variables of a site that has only the guide's grants."""
    directory = tmp_path_factory.mktemp("nodes")
    files = Certificates(directory / "tls").node("n1")
    tls = {"client": {"certificate": files.certificate, "key": files.key}, "allow_plain": True}
    with LocalCluster(directory, shards=4, settings={"tls": tls}) as cluster:
        cluster.tls = ssl.create_default_context(cafile=files.ca)
        cluster.start()
        cluster.wait_until_served(WAIT_S)
        variables = {
            "KVCTL_ENDPOINTS": ",".join(map(cluster.url, cluster.names)),
            "KVCTL_CA": files.ca,
            "KVCTL_TIMEOUT": "60s",  # On a busy machine, an election can outlast the default.
        }

        def kvctl(*arguments):
            return output_of(sys.executable, "-m", "kvstore.cli", *arguments, **variables).strip()

        kvctl("role", "set", "site", "read django/", "write django/")
        token = kvctl("user", "add", "site", "--role", "site")
        cluster.token = kvctl("auth", "enable")
        yield cluster, variables | {"KVCTL_TOKEN": token}


@contextmanager
def served(server, directory, variables):
    """Yields the site's URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", *SERVERS[server].format(fd=listener.fileno()).split()]
        environment = os.environ | variables | {"PYTHONPATH": str(PROJECT)}
        options = {"cwd": directory, "env": environment, "pass_fds": [listener.fileno()]}
        with Program(command, directory / "site.log", start_new_session=True, **options):
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"


class Browser:
    """Has cookies, and opens a connection for each request, so that it meets every worker."""

    def __init__(self, url, name):
        self.name, self.totals, self.longest_s = name, [], 0.0
        self.http = httpx.Client(
            base_url=url, timeout=WAIT_S, headers={"Connection": "close"}, trust_env=False
        )
        self.get(f"/log_in/{name}")

    def get(self, target):
        return self.http.get(target).raise_for_status().text

    def browse(self, is_over):
        while not is_over.wait(0.01):
            began = time.monotonic()
            name, own_count, total = self.get("/visit").split()
            self.longest_s = max(self.longest_s, time.monotonic() - began)
            assert (name, int(own_count)) == (self.name, len(self.totals) + 1)
            self.totals.append(int(total))


def test_nobody_is_logged_out_and_no_request_fails_through_ten_kills(secured, tmp_path):
    cluster, variables = secured
    with served("gunicorn", tmp_path, variables) as url, ThreadPoolExecutor(8) as threads:
        browsers, is_over = [Browser(url, f"user-{number}") for number in range(8)], threading.Event()
        visits = [threads.submit(each.browse, is_over) for each in browsers]

        def wait_for_visits():
            goals = {each: len(each.totals) + 5 for each in browsers}
            eventually(
                lambda: (
                    any(each.done() and each.result() for each in visits)  # raises a browser's failure
                    or all(len(each.totals) >= goal for each, goal in goals.items())
                )
            )

        try:
            for number in range(KILL_COUNT):
                wait_for_visits()
                name = eventually(lambda number=number: cluster.leader_of(number % cluster.shards))
                cluster.kill(name)
                wait_for_visits()
                cluster.start(name)
                eventually(lambda: all(cluster.get(each, "/readyz") for each in cluster.names))
        finally:
            is_over.set()
        for each in visits:
            each.result()
    totals = sorted(total for each in browsers for total in each.totals)
    assert totals == [*range(1, len(totals) + 1)]
    print(f"{len(totals)} requests, the longest of {max(each.longest_s for each in browsers):.2f} s")


@pytest.mark.parametrize(("server", "target"), [("gunicorn", "/who"), ("uvicorn", "/who_awaited")])
def test_an_outage_fails_requests_and_logs_nobody_out(secured, tmp_path, server, target):
    cluster, variables = secured
    with served(server, tmp_path, variables | {"KVCTL_TIMEOUT": "10s"}) as url:
        ann = Browser(url, "ann")
        assert ann.get(target) == "ann"
        for name in cluster.names:
            cluster.kill(name)
        try:
            failed = ann.http.get(target)
        finally:
            cluster.start()
            cluster.wait_until_served(WAIT_S)
        assert (failed.status_code, failed.headers.get("Set-Cookie")) == (500, None)
        assert eventually(lambda: (answer := ann.http.get(target)).is_success and answer.text) == "ann"


def test_a_session_that_is_ended_damaged_or_made_up_is_no_session(secured, tmp_path):
    _, variables = secured
    with served("gunicorn", tmp_path, variables) as url:
        ended, damaged = (Browser(url, name) for name in ("ended", "damaged"))
        cookies = [each.http.cookies["sessionid"] for each in (ended, damaged)]
        ended.get("/log_out")
        options = {"tls": variables["KVCTL_CA"], "token": variables["KVCTL_TOKEN"], "timeout": WAIT_S}
        with Client(variables["KVCTL_ENDPOINTS"], **options) as kv:
            [key] = (item.key for item in kv.scan(prefix="django/") if item.key.endswith(cookies[1].encode()))
            kv.put(key, "not a pickle")
        for cookie in (*cookies, "x" * 32, "x" * 5000):
            answer = ended.http.get("/who", headers={"Cookie": f"sessionid={cookie}"})
            assert (answer.status_code, answer.text) == (200, "AnonymousUser")
    assert (tmp_path / "site.log").read_text().count("a session is dropped") == 1
