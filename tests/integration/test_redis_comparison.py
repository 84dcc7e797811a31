"""Random commands get the same replies from us as from a real redis-server 7.0.

KVSTORE_REDIS_SEEDS=FIRST:END chooses other seeds. Odd seeds speak RESP3.
"""

import os
import shutil

import pytest

from kvstore.redis import tree
from kvstore.redis.table import COMMANDS
from tests.integration.redis_comparison.draws import GENERATORS
from tests.integration.redis_comparison.memory_server import MemoryServer
from tests.integration.redis_comparison.runs import Run
from tests.support.real_redis import real_redis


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
    Run(real, MemoryServer(), seed, has_scripts=False).compare(2 + seed % 2, 1500)
