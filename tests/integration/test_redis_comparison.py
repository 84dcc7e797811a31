"""Random commands get the same replies from us as from a real redis-server 7.0.

KVSTORE_REDIS_SEEDS=FIRST:END chooses other seeds. Odd seeds speak RESP3.

Valid and invalid commands are sent alone, in pipelines, in MULTI and from scripts. Error texts must be
equal too. The default suite uses records in memory; the slow one uses three nodes, and WATCH.
"""

import os
import shutil
from contextlib import closing, contextmanager
from itertools import count, takewhile
from random import Random

import pytest

from kvstore.base.config import split_address
from kvstore.ports.redis.engine import tree
from kvstore.ports.redis.engine.key_events import RULES
from kvstore.ports.redis.engine.table import COMMANDS
from tests.integration.redis_comparison.draws import GENERATORS, Draw
from tests.integration.redis_comparison.libraries import LARGE, library_call
from tests.integration.redis_comparison.memory_server import MemoryServer
from tests.integration.redis_comparison.runs import Run
from tests.support.real_redis import RespPeer, real_redis
from tests.support.redis_nodes import redis_cluster


def seeds(default):
    return range(*map(int, os.environ.get("KVSTORE_REDIS_SEEDS", f"0:{default}").split(":")))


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


@contextmanager
def key_events(server, flags):
    """Yields a function that returns the server's key events since its last call."""

    def take():
        server.exchange([[b"PUBLISH", b"__key-end", b""]])
        messages = (tuple(word for _, word in listener.read()[1][2:]) for _ in count())
        return list(takewhile(lambda message: message[0] != b"__key-end", messages))

    setting = [b"CONFIG", b"SET", b"notify-keyspace-events"]
    with closing(RespPeer(server.address)) as listener:
        listener.exchange([[b"PSUBSCRIBE", b"__key*"]])
        assert server.exchange([[*setting, flags]]) == [("+", b"OK")]
        try:
            yield take
        finally:
            server.exchange([[*setting, b""]])
            listener.exchange([[b"PUNSUBSCRIBE"]])


def test_every_command_that_writes_has_a_rule_for_its_events():
    assert {command.name for command in COMMANDS.values() if "write" in command.flags} == RULES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3))
def test_commands_in_memory_send_the_events_that_redis_sends(real, seed):
    flags = Random(seed).choice([b"g$nK", b"lshE", b"ztKE"]) if seed % 3 == 2 else b"AnE"
    ours = MemoryServer(flags)
    ours.subscribe_to(b"__key*")
    with key_events(real, flags) as take:
        Run(real, ours, 100 + seed, events=(take, ours.take_messages)).compare(2, 1500)


def compare_scripts(real, sources):
    ours = MemoryServer()
    real.exchange([[b"HELLO", b"2"]])
    for source in sources:
        commands = [[b"EVAL", source.encode(), b"0"]]
        assert ours.exchange(commands) == real.exchange(commands), source


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_the_libraries_of_scripts_answer_as_those_of_redis_do(real, seed):
    draw = Draw(seed)
    compare_scripts(real, [library_call(draw) for _ in range(400)])


@pytest.mark.slow
def test_the_libraries_of_scripts_have_the_limits_of_those_of_redis(real):
    compare_scripts(real, LARGE)


def test_scripts_whose_opening_calls_run_ahead_answer_as_in_redis(real):
    sources = [
        "redis.call('SET', 'n', -5) local n = redis.call('INCR', 'n') redis.call('DEL', 'n') return n",
        "local key = 'n' redis.call('SET', key, 'x')\nredis.call('INCR', key)\nredis.call('DEL', key)",
        "local failed = redis.pcall('LPOP', 'n') return {failed.err, redis.call('GET', 'n')}",
        "if redis.call('GET', 'n') == 'x' then return redis.call('DEL', 'n') end",
        "redis.call('PING')\nreturn redis.call('GET', KEYS[1])",
        "return redis.call('NOPE')",
    ]
    compare_scripts(real, sources * 2)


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


@pytest.mark.slow
def test_three_nodes_send_the_events_that_redis_sends(real, addresses):
    with closing(RespPeer(split_address(addresses[0]))) as ours:
        real.exchange([[b"SELECT", b"0"]])
        with key_events(real, b"AnKE") as expected, key_events(ours, b"AnKE") as found:
            Run(real, ours, 7, has_connection=True, events=(expected, found)).compare(2, 600)
