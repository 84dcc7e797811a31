"""Real programs get through a backlog, at a follower of three nodes."""

import json
import sys
from pathlib import Path

import flask
import pytest
import redis
from flask_caching import Cache

from tests.programs import installed
from tests.programs.redis.servers import RedisNodes, url_of
from tests.programs.running import output_of

pytestmark = [pytest.mark.programs, pytest.mark.timeout(900)]

HERE = Path(__file__).parent


class Defaults(RedisNodes):
    settings = {}


class Patient(RedisNodes):
    """With the time limits that the reference recommends for a backlog."""

    settings = {"timeouts": {"request_s": 120}, "redis": {"script_ms_max": 120_000}}


@pytest.mark.parametrize(("kind", "count"), [(Defaults, 10_000), (Patient, 20_000)])
def test_laravel_moves_all_jobs_that_are_due(tmp_path, kind, count):
    with kind(tmp_path) as nodes:
        *pops, seen = output_of("php", HERE / "laravel.php", nodes.follower(), str(count)).splitlines()
    print(pops)
    assert json.loads(seen) == {"is_1_kb": True, "ready": count - 1, "delayed": 0}


def test_dramatiq_prefetches_messages_of_1_mib(tmp_path):
    packages = str(installed.pypi(installed.DRAMATIQ))
    with Defaults(tmp_path) as nodes:
        command = sys.executable, HERE / "large_messages.py", url_of(nodes.follower()), "40"
        assert json.loads(output_of(*command, PYTHONPATH=packages)) == list(range(40))


@pytest.mark.parametrize("scene", ["drain", "clean"])
def test_bullmq_removes_20000_jobs_at_once(tmp_path, scene):
    modules = str(installed.npm(*installed.BULLMQ))
    with Patient(tmp_path) as nodes, redis.from_url(url_of(address := nodes.follower())) as client:
        seen = output_of("node", HERE / "bullmq.js", scene, address, NODE_PATH=modules, wait_s=600)
        print(seen)
        assert json.loads(seen.splitlines()[-1]) == {"before": 20_000, "after": 0}
        assert client.dbsize() < 10


def test_flask_caching_clears_100000_keys(tmp_path):
    with Patient(tmp_path) as nodes, redis.from_url(url := url_of(nodes.follower())) as client:
        cache = Cache(flask.Flask(__name__), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})
        for start in range(0, 100_000, 1000):
            cache.set_many({f"page/{start + number}": "text" for number in range(1000)}, timeout=3600)
        assert client.dbsize() == 100_000
        assert cache.clear()
        assert client.dbsize() == 0
