"""INFO's key counts and the slow log, on a cluster."""

from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.node.leases.expiry import Expiry
from kvstore.ports.redis.engine.cursors import Walk
from kvstore.ports.redis.resp.port import RedisPort
from kvstore.ports.redis.service import key_counts
from kvstore.store.engine.interface import TooManyDeleted
from kvstore.store.redis import expiring, queries
from kvstore.store.redis.queries import CountRedisKeys
from kvstore.store.redis.space import prefix_of
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.stages.script import N1, N2, N3
from tests.support.key_index import tiny_blocks
from tests.support.redis_calls import PortClient


@pytest.fixture
def script():
    script = RedisScript()
    yield script
    assert not script.exits


def client_of(script, name=N2):
    process = script.process(name)

    def turn():
        script.run_until(lambda: not client.connection.is_serving, 20.0, "the replies")

    client = PortClient(RedisPort(process.api.service.backend, process.redis.service), turn)
    return client


def keyspace(text):
    return dict(line.split(":") for line in text.decode().partition("# Keyspace")[2].split())


@pytest.mark.parametrize("has_many_deleted", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_info_counts_keys_and_their_times_to_live_over_pages(script, monkeypatch, has_many_deleted):
    monkeypatch.setattr(queries, "PAGE_KEYS_MAX", 3)
    page = CountRedisKeys._page

    def page_behind_deleted_keys(query, *arguments):
        if has_many_deleted and query.skipped_max and b"db3" in query.prefix:
            raise TooManyDeleted
        return page(query, *arguments)

    monkeypatch.setattr(CountRedisKeys, "_page", page_behind_deleted_keys)
    client = client_of(script)
    client.send("SELECT 3", *(f"SADD s{n} a b" for n in range(8)), "SET a 1 EX 100", "HSET b f 1")
    client.send("EXPIRE b 300", "SET gone 1 PX 1")
    script.run(0.01)
    [(name, line)] = keyspace(client("INFO", "keyspace")).items()
    counts, _, ttl_ms = line.partition(",avg_ttl=")
    assert (name, counts) == ("db3", "keys=10,expires=2")
    assert 190_000 < int(ttl_ms) <= 200_000


def test_only_an_info_that_names_the_keyspace_counts_every_time():
    script = RedisScript()
    client = client_of(script)
    assert keyspace(client("INFO")) == {}
    client("SET", "a", 1)
    with patch.object(CountRedisKeys, "answer_in", side_effect=AssertionError):
        assert keyspace(client("INFO", "all")) == {}
    script.run(key_counts.AGE_S_MAX)
    assert keyspace(client("INFO", "all")) == {"db0": "keys=1,expires=0,avg_ttl=0"}, "an old count is shown"
    client("SET", "b", 1)
    assert keyspace(client("INFO", "keyspace")) == {"db0": "keys=2,expires=0,avg_ttl=0"}


@pytest.mark.slow
def test_without_a_leader_info_shows_the_last_counts_and_says_so(script):
    client = client_of(script)
    client.send("SET a 1", "INFO")
    script.hold(lambda source, target, message: True)
    script.run(2.0)
    now, expected = client.connection.port.now, {"kvstore_stale_databases": "16"}
    expected["db0"], began_s = "keys=1,expires=0,avg_ttl=0", now()
    assert [keyspace(client("INFO")) for _ in range(5)] == [expected] * 5
    assert now() - began_s < 2 * key_counts.WAIT_S_MAX
    assert str(client("INFO", "keyspace")).startswith("-TRYAGAIN"), "an exact count is never an old one"


@pytest.mark.slow
@pytest.mark.parametrize(("was_empty", "page_s"), [(False, 1.0), (True, 1.0), (False, 0.3), (True, 0.3)])
def test_a_monitor_never_sees_a_full_database_as_empty(script, monkeypatch, was_empty, page_s):
    client, runtime = client_of(script), script.process(N2).api.service.backend.runtime
    router = client.connection.port.backend.router
    read = type(router).read

    async def slow_read(self, shard, query, *arguments):
        if isinstance(query, CountRedisKeys) and query.prefix == prefix_of(0):
            runtime.call_later(page_s, (pause := Promise()).resolve, None)
            await pause
        return await read(self, shard, query, *arguments)

    if was_empty:
        client("INFO")
    client("MSET", *range(16))
    script.run(key_counts.AGE_S_MAX)
    monkeypatch.setattr(queries, "PAGE_KEYS_MAX", 1)
    monkeypatch.setattr(type(router), "read", slow_read)
    assert keyspace(client("INFO")) == {"kvstore_stale_databases": "1"}
    if page_s == 1.0:
        assert client.send("INFO all", "INFO") == ["-TRYAGAIN the keys of database 0 are not counted yet"] * 2
        script.run(5.0)
    assert keyspace(client("INFO", "all"))["db0"] == "keys=8,expires=0,avg_ttl=0"


@pytest.mark.slow
def test_a_count_that_began_before_a_write_does_not_hide_it_from_info_keyspace(script, monkeypatch):
    """The counts of databases 0 and 1 end in an order that the test chooses."""
    client, read, held = client_of(script), key_counts.KeyCounts._read, {0: [], 1: []}

    async def read_and_wait(counts, database, *arguments):
        found = await read(counts, database, *arguments)
        if database in held:
            held[database].append(turn := Promise())
            await turn
        return found

    monkeypatch.setattr(key_counts.KeyCounts, "_read", read_and_wait)
    client.send("INFO", "SET a 1")
    client.connection.receive(b"INFO keyspace\r\n")
    script.run_until(lambda: len(held[0]) == len(held[1]) == 2, 5.0, "both counts")
    for turn in (*reversed(held[0]), *held[1]):
        turn.resolve(None)
    assert keyspace(client.read()[0]) == {"db0": "keys=1,expires=0,avg_ttl=0"}


def test_a_count_that_had_to_skip_many_deleted_keys_is_kept_longer(script, monkeypatch):
    monkeypatch.setattr(key_counts, "_SEGMENTS", key_counts._SEGMENTS[::16])
    client, page, reads = client_of(script), CountRedisKeys._page, []

    def page_behind_deleted_keys(query, *arguments):
        if b"db3" in query.prefix:
            reads.append(query)
            if query.skipped_max:
                raise TooManyDeleted
        return page(query, *arguments)

    monkeypatch.setattr(CountRedisKeys, "_page", page_behind_deleted_keys)
    client("INFO", "keyspace")
    reads.clear()
    script.run(1.5 * key_counts.AGE_S_MAX)
    assert (keyspace(client("INFO")), reads) == ({}, [])


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
def test_info_counts_the_keys_at_its_place_in_a_multi(script, protocol):
    client, line = client_of(script), "keys=1,expires=0,avg_ttl=0"
    client.send(f"HELLO {protocol}", "SELECT 10", "SET a 1", "SELECT 2", "MULTI")
    client.send(["HSET", "h", "f", "\r\n:7\r\n"], "HGETALL h", "GET no", "INCR h", "INFO keyspace")
    client.send("DEL h", "INFO cluster KEYSPACE", "PING")
    *_, first, deleted, second, pong = client("EXEC")
    assert (keyspace(first), keyspace(second)) == ({"db2": line, "db10": line}, {"db10": line})
    assert (deleted, pong, b"cluster_enabled:0" in second) == (1, "+PONG", True)


def test_the_id_of_a_client_hits_none_on_another_node_or_after_a_restart(script):
    first, other = client_of(script, N1), client_of(script, N3)
    script.run(0.01)
    restarted = client_of(script, N1)
    kill = ["CLIENT", "KILL", "ID", first("CLIENT", "ID"), "SKIPME", "no"]
    assert [each(*kill) for each in (other, restarted, first)] == [0, 0, 1]


def test_memory_usage_also_measures_the_stores_own_keys(script):
    replies = client_of(script).send("SELECT 16", ["SET", "k", "v" * 1000], "MEMORY USAGE k")
    assert 1000 < replies[-1] < 1020


@pytest.mark.slow
@tiny_blocks()
def test_dbsize_counts_by_the_key_index_with_its_own_writes_and_without_overdue_keys(script):
    client = client_of(script)
    client("MSET", *(word for number in range(30) for word in (f"k{number}", "v")))
    shard = script.process(N1).node.router.shard_of(prefix_of(0))
    machines = [script.replica(name, shard).machine for name in (N1, N2, N3)]
    script.run_until(lambda: all(each.has_key_index for each in machines), 5.0, "the index")
    with patch.object(Walk, "of_keys", side_effect=AssertionError), patch.object(Expiry, "sweep"):
        client("PEXPIRE", "k0", "100")
        client("PEXPIRE", "k1", "100000")
        script.run(1.0)
        assert keyspace(client("INFO", "keyspace"))["db0"].startswith("keys=29,expires=1,")
        assert client("DBSIZE") == 29
        for command in ("MULTI", "DEL k1 k2", "SET k3 w", "SADD new a b", "DBSIZE"):
            client(*command.split())
        assert client("EXEC")[-1] == client("DBSIZE") == 28


@pytest.mark.slow
@tiny_blocks()
def test_info_keyspace_scans_a_large_database_with_many_ttls_only_now_and_then(script, monkeypatch):
    def counts_and_pages():
        with patch.object(CountRedisKeys, "_page", autospec=True, side_effect=CountRedisKeys._page) as page:
            counts = keyspace(client("INFO", "keyspace"))["db0"].partition(",avg_ttl")[0]
        return counts, sum(call.args[0].prefix == prefix_of(0) for call in page.call_args_list)

    monkeypatch.setattr(expiring, "LISTED_MAX", 5)
    monkeypatch.setattr(queries, "PAGE_KEYS_MAX", 10)
    monkeypatch.setattr(key_counts, "REREAD_KEYS_MAX", 20)
    monkeypatch.setattr(Expiry, "sweep", lambda _: None)
    client = client_of(script)
    client.send(*(f"SET k{number} v EX 1000" for number in range(30)))
    script.run(1.0)
    assert counts_and_pages() == ("keys=30,expires=30", 3)
    client.send("MSET a 1 b 2", "PEXPIRE k0 1")
    script.run(1.0)
    assert counts_and_pages() == ("keys=31,expires=30", 1)
    script.run(1.0)
    assert counts_and_pages() == ("keys=31,expires=29", 4)
    client("DEL", *(f"k{number}" for number in range(15)))
    assert counts_and_pages() == ("keys=17,expires=15", 2)
