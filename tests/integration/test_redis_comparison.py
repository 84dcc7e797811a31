"""Random commands get the same replies from us as from a real redis-server 7.0.

KVSTORE_REDIS_SEEDS=FIRST:END chooses other seeds. Odd seeds speak RESP3.
"""

import os
import shutil
from contextlib import closing

import pytest

from kvstore.base.config import split_address
from kvstore.ports.redis.engine import tree
from kvstore.ports.redis.engine.table import COMMANDS
from tests.integration.redis_comparison.draws import GENERATORS
from tests.integration.redis_comparison.memory_server import MemoryServer
from tests.integration.redis_comparison.runs import Run
from tests.support.real_redis import RespPeer, real_redis
from tests.support.redis_nodes import redis_cluster


def seeds(count):
    return range(*map(int, os.environ.get("KVSTORE_REDIS_SEEDS", f"0:{count}").split(":")))


@pytest.fixture(scope="module")
def real():
    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    with real_redis() as peer:
        yield peer


def test_every_command_has_a_generator():
    assert {command.name for command in COMMANDS.values() if command.handler} == GENERATORS.keys()


@pytest.mark.parametrize("seed", seeds(12))
def test_commands_in_memory_answer_as_redis_does(real, seed, monkeypatch):
    if seed % 4 >= 2:
        # Even small collections become deep trees, whose garbage lasts.
        monkeypatch.setattr(tree, "PAGE_BYTES_MAX", 150)
        monkeypatch.setattr(tree, "FREED_WORK_MAX", 1)
    if seed % 8 in (2, 3):
        monkeypatch.setattr(tree, "_CACHED_BYTES_MAX", 0)
    Run(real, MemoryServer(), seed).compare(2 + seed % 2, 1500)


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    with redis_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield list(cluster.redis.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(6))
def test_three_nodes_answer_as_redis_does(real, addresses, seed):
    """The seeds go round the nodes. Every fourth uses another database than that of the scripts."""
    with closing(RespPeer(split_address(addresses[seed % len(addresses)]))) as ours:
        database = 5 if seed % 4 == 3 else 0
        for server in (real, ours):
            assert server.exchange([[b"SELECT", b"%d" % database]]) == [("+", b"OK")]
        Run(real, ours, seed, has_connection=True, database=database).compare(2 + seed % 2, 1500)
