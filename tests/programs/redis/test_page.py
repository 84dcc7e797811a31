"""The page "Coming from Redis": its examples, and its balancer and settings."""

import os
import shlex
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import celery.exceptions
import pytest
import redis
from django.core.cache.backends.redis import RedisCache

from chaos.targets.local import LocalCluster, free_ports
from tests.integration.page_runs import Demo, environment, follow  # noqa: F401 - a fixture
from tests.programs.redis import failover, tasks
from tests.programs.redis.servers import RedisNodes
from tests.programs.running import WAIT_S, Program, eventually, output_of
from tests.support.certificates import Certificates
from tests.support.pages import ROOT, blocks_of
from tests.support.processes import until
from tests.support.real_redis import listening_redis
from tests.support.redis_nodes import redis_cluster, url_of

pytestmark = pytest.mark.slow


PAGE = "docs/guides/redis.md"


def test_every_block_of_the_page_does_what_the_page_says(environment, tmp_path):  # noqa: F811
    with redis_cluster(tmp_path / "nodes", nodes=1) as cluster, listening_redis() as old:
        variables = {
            "OLD_REDIS_URL": old.url,
            "KVCTL_ENDPOINTS": cluster.client["n1"],
            "REDIS_URL": url_of(cluster),
            "PATH": f"{environment['PATH']}{os.pathsep}{Path(sys.executable).parent}",
        }
        follow(PAGE, Demo((), (), environment | variables), tmp_path, "tests/programs/redis/test_page.py")


def test_celery_runs_with_tls_and_the_grants_of_the_page(tmp_path):
    def kvctl(*arguments):
        return output_of(sys.executable, "-m", "kvstore.cli", *arguments, **variables).strip()

    command = [sys.executable, "-m", "kvstore.cli", "demo", "--secure", "--nodes", "1", "--wait", "120s"]
    with Program(command, start_new_session=True) as demo:
        variables = {}
        while "REDIS_URL" not in variables:
            if (line := demo.lines(1)[0]).startswith("export "):
                name, _, variables[name] = shlex.split(line)[1].partition("=")
        kvctl("role", "set", "shop", "redis 0", "redis-pubsub")
        token = kvctl("user", "add", "till", "--role", "shop")
        url = f"rediss://till:{token}@{variables['REDIS_URL'].rpartition('@')[2]}&ssl_cert_reqs=required"
        with tasks.celery_worker(url, tmp_path) as app:
            assert app.tasks["add"].delay(1, 2).get(WAIT_S) == 3
        demo.interrupt()


def test_three_clients_find_the_master_with_the_settings_for_tls(tmp_path, monkeypatch):
    files = Certificates(tmp_path / "tls").node("n1")
    tls = {"client": {"certificate": files.certificate, "key": files.key}}
    monkeypatch.setenv("KVCTL_CA", files.ca)
    monkeypatch.setenv("C_FORCE_ROOT", "1")
    with LocalCluster(tmp_path / "nodes", nodes=1, shards=2, settings={"tls": tls}, redis=True) as cluster:
        cluster.start()
        arguments = ["target", "", cluster.redis["n1"]]
        settings = failover.settings_of(*arguments)
        assert until(lambda: settings["redis"].set("key", 1), WAIT_S, ignoring=(redis.RedisError,))
        python = [sys.executable, "-m", failover.__name__]
        with Program([*python, "clients", *arguments], cwd=ROOT) as clients:
            eventually(lambda: clients.lines(1)[0].startswith("django-redis"))
        with (
            Program([*python, "queue", *arguments], tmp_path / "celery.log", cwd=ROOT),
            failover.celery_app(settings) as app,
        ):
            assert result_of(app.send_task("echo", [7], queue="queue")) == 7


def block_in(language):
    """The last one. `test_failover.py` runs the settings for Sentinel."""
    blocks = blocks_of((ROOT / PAGE).read_text())
    *_, text = (block.text for block in blocks if block.language == language)
    return text


def result_of(task):
    """Calls `get` again, as the page says: Celery misses a result that is published while it resubscribes.
    The task is sent only once, so a lost task or result still fails."""

    def attempt():
        with suppress(celery.exceptions.TimeoutError):
            return task.get(5)

    return eventually(attempt)


def test_programs_behind_the_balancer_outlive_the_death_of_each_node(empty_nodes, tmp_path):
    cluster, address = empty_nodes.cluster, f"127.0.0.1:{free_ports(1)[0]}"
    balancer = block_in("haproxy").replace("127.0.0.1:6379", address)
    for number, name in enumerate(cluster.names, 1):
        own = f"{cluster.redis[name]} check port {cluster.client[name].partition(':')[2]}"
        balancer = balancer.replace(f"10.0.0.{number}:6379 check port 7401", own)
    assert "10.0.0." not in balancer
    (tmp_path / "haproxy.cfg").write_text(balancer)
    settings = {}
    exec(block_in("python").replace("127.0.0.1:6379", address), {}, settings)
    cache = RedisCache(settings["CACHES"]["default"]["LOCATION"], {})

    def read(key):
        with suppress(redis.ConnectionError):
            return [cache.get(key)]

    with Program(["haproxy", "-f", tmp_path / "haproxy.cfg"]):
        eventually(lambda: RedisNodes.answers(address))
        with tasks.celery_worker(address, tmp_path) as app:
            app.conf.update({name: value for name, value in settings.items() if name.islower()})
            for number, name in enumerate(cluster.names):
                cache.set(name, number)
                assert result_of(app.tasks["add"].delay(number, 1)) == number + 1
                empty_nodes.heal()
                eventually(lambda: all(map(RedisNodes.answers, empty_nodes.addresses)))
                cluster.kill(name)
                assert eventually(partial(read, name)) == [number]
            assert result_of(app.tasks["add"].delay(1, 2)) == 3
