"""The example shop and a queue worker run under load through a full disk, a cancelled switchover and a
completed one. They know only HAProxy, which has the standby as its backup."""

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from itertools import count

import pytest

from chaos.faults.disks import LoopDisk, can_mount
from chaos.moments import kvctl_command
from kvstore.cli.apps.gateway import new_token
from kvstore.client import Client
from kvstore.errors import KvError, NotApplied
from kvstore.server.background import free_ports
from tests.support.balancers import haproxy
from tests.support.local_cluster import PROJECT, LocalCluster, kvctl, served_cluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(can_mount() is not None, reason=can_mount() or "")]

SHOP = PROJECT / "docs/examples/shop"
WAIT_S = 90
WORKER = """
import os, time
from kvstore.client import Client

def ship(job):
    time.sleep(0.1)
    with kv.txn() as t:
        t.incr(f"shipped/{job.text}")
        t.ack(job)

kv = Client(os.environ["KVCTL_ENDPOINTS"])
kv.queue("parcels", ttl=10, max_deliveries=3).work(ship, concurrency=4)
"""


def ask(port, method, path, token=""):
    """Returns the status, and whether the shop has sent it."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request(method, path, headers={"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        response.read()
        return response.status, response.getheader("X-Shop") is not None


class Load:
    def __init__(self, stack, kv, port, token):
        self.seen = Counter()
        self.jobs = {}
        """The error of each job's put, or None."""
        self._ended, pool = threading.Event(), stack.enter_context(ThreadPoolExecutor(3))
        stack.callback(self._ended.set)
        self._queue, self._numbers = kv.queue("parcels"), count()
        self._runs = [
            pool.submit(self._repeat, lambda: ("price", *ask(port, "GET", "/api/prices/tea", token))),
            pool.submit(self._repeat, lambda: ("order", *ask(port, "POST", "/api/orders/tea", token))),
            pool.submit(self._repeat, self._put),
        ]

    def _repeat(self, action):
        while not self._ended.wait(0.1):
            self.seen[action()] += 1

    def _put(self):
        self.jobs[name := str(next(self._numbers))] = None
        try:
            self._queue.put(name)
        except KvError as error:
            self.jobs[name] = error
            return "job", error.code
        return "job", "ok"

    def end(self):
        self._ended.set()
        for each in self._runs:
            each.result()


def test_the_shop_and_its_worker_live_through_a_full_disk_and_switchovers(tmp_path):
    with ExitStack() as stack:
        disk = stack.enter_context(closing(LoopDisk(tmp_path / "disk", 600 << 20)))
        source = stack.enter_context(LocalCluster(tmp_path / "source", nodes=3, shards=2))
        source.data.update({name: disk.path / name for name in source.names})
        source.start()
        standby = stack.enter_context(served_cluster(tmp_path / "standby", nodes=1, shards=4))
        source.wait_until_served(WAIT_S)
        to = "--to", standby.client["n1"]
        store = f"127.0.0.1:{stack.enter_context(haproxy([*source.client.values()], tmp_path, backup=to[1]))}"
        environment = os.environ | {
            "KVCTL_ENDPOINTS": store,
            "KVGATEWAY_STORE": store,
            "KVGATEWAY_PASSPORT_KEYS": f"shop:{'5' * 64}",
            "PYTHONPATH": str(PROJECT),
        }
        shop, ports = shutil.copytree(SHOP, tmp_path / "shop"), free_ports(3)
        config = (shop / "gateway.yaml").read_text()
        for usual, free in zip((8000, 8080, 8081), ports, strict=True):
            config = config.replace(f':{usual}"', f':{free}"')
        (shop / "gateway.yaml").write_text(config)

        def start(name, *command):
            log = stack.enter_context((tmp_path / f"{name}.log").open("wb"))
            process = subprocess.Popen(command, cwd=shop, env=environment, stdout=log, stderr=log)
            stack.callback(stack.enter_context(process).kill)
            return process

        def until(is_done, what):
            source.wait_until(is_done, WAIT_S, what, pause_s=0.1)

        def is_up():
            with suppress(OSError):
                return ask(ports[0], "GET", "/openapi.json")[0] == ask(ports[2], "GET", "/readyz")[0] == 200

        def goes_on(*outcomes):
            wanted = {each: load.seen[each] + 10 for each in (("price", 200, True), *outcomes)}
            until(lambda: all(load.seen[each] >= wanted[each] for each in wanted), f"too few of {outcomes}")

        mirror = start("mirror", *kvctl_command(source, "mirror", *to))
        with Client(*source.client.values(), timeout=WAIT_S) as admin:
            admin.put("stock/tea", "1000000")
            policy = {"by": "user", "endpoints": ["POST /orders/*"], "rate": "10000/minute"}
            admin.fetch("PUT", "/v1/limits/policies/orders", policy)
            token, _ = new_token(admin, ["/api/*"], "10000/minute", None)
        serving = f"-m uvicorn --factory shop:create_app --port {ports[0]} --header X-Shop:1"
        programs = [
            start("shop", sys.executable, *serving.split()),
            start("gateway", sys.executable, "-m", "kvstore.gateway", "--config", "gateway.yaml"),
            start("worker", sys.executable, "-c", WORKER),
        ]
        until(is_up, "the shop does not start")
        kv = stack.enter_context(Client(store, timeout=WAIT_S))
        load, healthy = Load(stack, kv, ports[1], token), (("order", 200, True), ("job", "ok"))
        stack.callback(print, load.seen)
        goes_on(*healthy)

        disk.fill(200 << 20)
        goes_on(("job", "disk-full"), ("order", 503, True))
        disk.empty()
        goes_on(*healthy)

        # The command waits for this lock after it has closed the source, so it cannot commit.
        held = kv.fetch("POST", "/v1/locks/slow", {"ttl": "300s"})
        switching = start("switchover", *kvctl_command(source, "cluster", "switchover", "--wait=600s", *to))
        goes_on(("job", "read-only"), ("order", 503, True))
        switching.send_signal(signal.SIGTERM)
        switching.wait(WAIT_S)
        kvctl(source, "cluster", "switchover", "--cancel", *to).check_returncode()
        goes_on(*healthy)
        kv.fetch("DELETE", f"/v1/locks/slow/{held['token']}")

        kvctl(source, "cluster", "switchover", *to).check_returncode()
        goes_on(*healthy)
        assert mirror.wait(WAIT_S) == 7
        newer, _ = new_token(kv, ["/api/*"], "1/day", None)
        until(lambda: ask(ports[1], "GET", "/api/prices/tea", newer)[0] == 429, "the gateway has not moved")
        load.end()

        assert [each for each in load.seen if each[-1] is False] == [], "the gateway has refused a caller"
        assert {each[1] for each in load.seen if each[0] == "price"} == {200}
        new = stack.enter_context(Client(to[1], timeout=WAIT_S))
        until(
            lambda: not (left := new.queue("parcels").info()).waiting + left.held,
            "jobs are left",
        )
        shipped = {
            item.key.decode().removeprefix("shipped/"): item.text for item in new.scan(prefix="shipped/")
        }
        assert set(shipped.values()) == {"1"}
        assert [name for name, error in load.jobs.items() if error is None and name not in shipped] == []
        assert [name for name in shipped if isinstance(load.jobs[name], NotApplied)] == []
        assert [each.poll() for each in programs] == [None] * 3
