"""The pytest plugin, in runs of pytest as users start them."""

import os
import signal
import subprocess
import sys
import tomllib

import pytest

from tests.support.pages import ROOT, blocks_of
from tests.support.processes import is_alive, until

PLUGIN = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"][
    "kvstore"
]

EMPTY = """
import pytest
from kvstore.apps import SharedCache

@pytest.mark.parametrize("turn", range(2))
def test_empty(kv, turn):
    assert (kv.count(), kv.leases()) == (0, [])
    for path, document in {
        "limits/policies": {"by": "user", "rate": "1/hour"},
        "caches": {"capacity": "1MiB"},
        "experiments": {"enabled": True},
    }.items():
        assert kv.fetch("GET", f"/v1/{path}") == {path.split("/")[-1]: {}}
        kv.fetch("PUT", f"/v1/{path}/a", document)
    assert kv.fetch("POST", "/v1/limits/check", {"user": "ann"})["allowed"]
    assert SharedCache(kv, "a").get_or_load("k", lambda key: str(turn)) == b"%d" % turn
    kv.fetch("POST", "/v1/locks/jobs", {"ttl": "1h"})
    kv.put("a", "1", lease=kv.grant(3600).id)

def test_restart(kv, kv_node):
    kv.put("a", "1")
    with pytest.raises(ValueError, match="expected a killed node"):
        kv_node.restart("n1")
    kv_node.kill("n1")
    kv_node.restart("n1")
    assert kv.get("a").text == "1"
"""

HANGS = """
import os, pathlib, time

def test_hangs(kv_node):
    pids = [*kv_node._pids.values(), kv_node._server._process.pid, os.getpid()]
    pathlib.Path("pids.new").write_text(" ".join(map(str, pids)))
    os.rename("pids.new", "pids")
    time.sleep(100)
"""


def start_pytest(directory, source, *options):
    (directory / "test_mine.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-p", PLUGIN, "--basetemp", directory / "tmp", *options]
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT), "KVSTORE_SHARDS": "wrong"}
    return subprocess.Popen(
        command, cwd=directory, env=os.environ | variables, stdout=subprocess.PIPE, text=True
    )


def test_loading_the_plugin_imports_nothing_else_of_the_package():
    code = f"import sys, {PLUGIN}; print(*sorted(name for name in sys.modules if 'kvstore' in name))"
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True)
    assert printed.split() == ["kvstore", "kvstore.testing", PLUGIN]


def test_each_test_has_an_empty_node(tmp_path):
    output, _ = start_pytest(tmp_path, EMPTY).communicate()
    assert " 3 passed in " in output, output


PORTS = """
import json, urllib.request
import os, pytest, redis
from kvstore.testing import Cluster

pytestmark = pytest.mark.kv_ports("etcd")

def etcd_put(address):
    request = urllib.request.Request(f"http://{address}/v3/kv/put", b'{"key": "YQ==", "value": "MQ=="}')
    return json.load(urllib.request.urlopen(request))["header"]["revision"]

@pytest.mark.kv_ports("redis")
def test_both(kv_cluster: Cluster):
    assert [redis.Redis.from_url(each).incr("a") for each in kv_cluster.redis_urls] == [1, 2, 3]
    assert os.environ["REDIS_URL"] == kv_cluster.redis_urls[0]
    assert len({etcd_put(each) for each in kv_cluster.etcd_endpoints}) == 3

def test_the_module(kv_module_node):
    assert etcd_put(kv_module_node.etcd_endpoints[0])
    with pytest.raises(RuntimeError, match="no redis port: add @pytest.mark.kv_ports"):
        kv_module_node.redis_urls
"""


@pytest.mark.slow
def test_a_mark_opens_the_ports_of_redis_and_etcd(tmp_path):
    output, _ = start_pytest(tmp_path, PORTS, "--strict-markers").communicate()
    assert " 2 passed in " in output, output


ENVIRONMENT = """
import asyncio, os, pytest
from kvstore import AsyncClient, Client
from kvstore.apps import AsyncExperiments, Limiter

def named():
    assert not any(map(os.environ.get, ("KVCTL_TOKEN", "KVCTL_CONTEXT")))
    assert os.environ["KVGATEWAY_STORE"] == os.environ["KVCTL_ENDPOINTS"]
    return os.environ["KVCTL_ENDPOINTS"].split(",")

def test_a_cluster(kv_cluster):
    assert named() == kv_cluster.endpoints
    kv = kv_cluster.client(timeout=60)
    limiter = Limiter(kv)
    assert limiter.check(user="ann").allowed
    kv.fetch("PUT", "/v1/limits/policies/api", {"by": "user", "rate": "1/hour"})
    kv_cluster.settle()
    assert [limiter.check(user="ann").allowed for _ in range(2)] == [True, False]
    assert kv.count(prefix="_settle/") == 0

def test_all_is_restored():
    assert (os.environ["KVCTL_ENDPOINTS"], os.environ["KVCTL_TOKEN"]) == ("127.0.0.1:1", "secret")

def test_the_node_wins(kv_module_node, kv_node, kv_cluster):
    assert named() == kv_node.endpoints

def test_a_module(kv_module_node):
    async def run():
        async with AsyncClient.from_env() as kv, AsyncExperiments(kv) as flags:
            for is_on in (True, False):
                await kv.fetch("PUT", "/v1/experiments/a", {"enabled": is_on})
                await asyncio.to_thread(kv_module_node.settle)
                assert flags.is_enabled("a") == is_on
            with pytest.raises(RuntimeError, match="to_thread"):
                kv_module_node.settle()

    assert named() == kv_module_node.endpoints
    asyncio.run(run())
"""


@pytest.mark.slow
def test_the_environment_names_the_nodes_of_the_test_and_changes_settle(tmp_path, monkeypatch):
    for name in ("KVCTL_ENDPOINTS", "KVGATEWAY_STORE"):
        monkeypatch.setenv(name, "127.0.0.1:1")
    monkeypatch.setenv("KVCTL_TOKEN", "secret")
    monkeypatch.setenv("KVCTL_CONTEXT", "production")
    output, _ = start_pytest(tmp_path, ENVIRONMENT).communicate()
    assert " 4 passed in " in output, output


@pytest.mark.slow
def test_the_example_of_the_page_passes(tmp_path):
    (example,) = blocks_of((ROOT / "docs/guides/pytest.md").read_text())
    options = ("-p", "pytest_asyncio.plugin", "-o", "asyncio_default_fixture_loop_scope=function")
    output, _ = start_pytest(tmp_path, example.text, *options, "-W", "error").communicate()
    assert " 10 passed in " in output, output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "options"),
    [(signal.SIGINT, ()), (signal.SIGKILL, ("-p", "xdist.plugin", "-n1", "--max-worker-restart=0"))],
    ids=["ctrl-c", "killed-worker"],
)
def test_no_node_outlives_pytest(tmp_path, ending, options):
    with start_pytest(tmp_path, HANGS, *options) as run:
        until((tmp_path / "pids").exists)
        *started, runner = map(int, (tmp_path / "pids").read_text().split())
        assert all(map(is_alive, started))
        os.kill(runner, ending)
        run.communicate()
    until(lambda: not any(map(is_alive, started)))


LOOPS = """
import pytest

@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize("turn", range(2))
async def test_in_the_sessions_loop(async_kv, turn):
    await async_kv.put("a", "1")
    USED.append(async_kv)

@pytest.mark.asyncio
async def test_in_its_own_loop(async_kv):
    await async_kv.put("a", "1")
    USED.append(async_kv)

USED = []

def test_all_are_closed():
    assert [each.is_closed for each in USED] == [True] * 3
"""


@pytest.mark.slow
def test_the_async_client_works_in_the_loop_of_its_test(tmp_path):
    options = ("-p", "pytest_asyncio.plugin", "-o", "asyncio_default_fixture_loop_scope=function")
    output, _ = start_pytest(tmp_path, LOOPS, *options, "-W", "error").communicate()
    assert " 4 passed in " in output, output
