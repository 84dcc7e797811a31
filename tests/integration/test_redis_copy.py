"""`kvctl import redis://…` and `export --to`, between a real redis-server and real nodes."""

import json
import random
import signal
import subprocess
import sys
import time
from contextlib import closing, contextmanager

import pytest

from chaos.targets.local import free_ports
from kvstore.base.config import split_address
from kvstore.cli.global_settings import Settings
from kvstore.cli.keys.redis_copy import connection, elements, urls
from kvstore.cli.keys.redis_copy.comparing import Comparer
from kvstore.cli.keys.redis_copy.database import Database
from kvstore.cli.keys.redis_copy.source import Source
from tests.support.certificates import Certificates
from tests.support.kvctl import run_kvctl
from tests.support.real_redis import WAIT_S, RespPeer, listening_redis
from tests.support.redis_nodes import redis_cluster, url_of

pytestmark = pytest.mark.slow

SECRET = "s3cr3t"


class Peer:
    """Returns replies without their types, and fails on an error."""

    def __init__(self, peer):
        self._peer = peer

    def __call__(self, *words):
        [reply] = self._peer.exchange([[w if isinstance(w, bytes) else str(w).encode() for w in words]])
        return self._plain(reply)

    def _plain(self, reply):
        kind, content = reply
        assert kind != "-", content
        if isinstance(content, list):
            return [self._plain(each) for each in content]
        return int(content) if kind == ":" else content


@contextmanager
def announced_cluster(directory, **options):
    """The nodes of a new cluster announce their ports a moment after these begin to answer."""
    with redis_cluster(directory, **options) as cluster:

        def is_announced():
            tables = [cluster.get(name, "/v1/routes") for name in cluster.names]
            return all("resp" in node for table in tables for node in table["nodes"])

        cluster.wait_until(is_announced, WAIT_S, "a Redis port is not announced")
        yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with announced_cluster(tmp_path_factory.mktemp("nodes"), nodes=1) as cluster:
        yield cluster


@pytest.fixture
def new(cluster):
    with closing(RespPeer(split_address(cluster.redis["n1"]))) as peer:
        Peer(peer)("FLUSHDB")
        yield Peer(peer)


@pytest.fixture
def server():
    with listening_redis("--repl-diskless-sync-delay", "0") as server:
        yield server


@pytest.fixture
def old(server):
    return Peer(server.peer)


def export(cluster, url, *arguments, exit_code=0):
    return import_(cluster, "--to", url, *arguments, exit_code=exit_code, command="export")


def import_(cluster, *arguments, exit_code=0, command="import"):
    result = run_kvctl("--endpoints", ",".join(cluster.client.values()), command, *arguments, "-o", "json")
    assert result.exit_code == exit_code, (result.stderr, result.exception)
    assert SECRET not in result.stdout + result.stderr
    return result


def pairs(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))


def content(ask, name):
    match ask("TYPE", name):
        case b"string":
            return ask("GET", name)
        case b"hash":
            return pairs(ask("HGETALL", name))
        case b"set":
            return set(ask("SMEMBERS", name))
        case b"list":
            return [
                each for at in range(0, ask("LLEN", name), 50) for each in ask("LRANGE", name, at, at + 49)
            ]
        case b"zset":
            return [
                (member, float(score))
                for member, score in pairs(ask("ZRANGE", name, 0, -1, "WITHSCORES")).items()
            ]
    facts = pairs(ask("XINFO", "STREAM", name))
    found = [facts[each] for each in (b"last-generated-id", b"entries-added", b"max-deleted-entry-id")]
    for group in map(pairs, ask("XINFO", "GROUPS", name)):
        del group[b"lag"]  # Redis only estimates it. It follows from the entries and the last delivered id.
        consumers = [each[:4] for each in ask("XINFO", "CONSUMERS", name, group[b"name"])]
        pending = ask("XPENDING", name, group[b"name"], "-", "+", 10_000)
        found += group, consumers, [(id_, owner, idle // 600_000, n) for id_, owner, idle, n in pending]
    return found, ask("XRANGE", name, "-", "+")


def assert_equal(old, new):
    names = sorted(old("KEYS", "*"))
    assert sorted(new("KEYS", "*")) == names
    for name in names:
        assert content(new, name) == content(old, name), name
        deadline_ms, copied_ms = old("PEXPIRETIME", name), new("PEXPIRETIME", name)
        assert copied_ms == -1 if deadline_ms == -1 else -1000 < copied_ms - deadline_ms < 600_000, name


def fill(ask, seed):
    dice = random.Random(seed)

    def words(count):
        return [dice.randbytes(dice.choice((0, 3, 8, 70))) for _ in range(count)]

    def score():
        return dice.choice(
            ("inf", "-inf", "5e-324", 2**53 + 2, dice.random(), dice.uniform(-1e300, 1e300), 1)
        )

    for number, size in enumerate([*(dice.randint(1, 9) for _ in range(30)), 200, 2600]):
        names = [b"%d\xff\r\n\0 %d" % (kind, number) for kind in range(5)]
        ask("SET", names[0], dice.randbytes(size * 500))
        ask("HSET", names[1], *words(2 * size))
        ask("SADD", names[2], *words(size))
        ask("RPUSH", names[3], *words(size))
        ask("ZADD", names[4], *(word for member in words(size) for word in (score(), member)))
        for name in dice.sample(names, 2):
            ask("PEXPIRE", name, dice.randint(10**7, 10**10))
    ask("SET", "", "")
    ask("PFADD", "visitors", *words(50))
    ask("SETBIT", "bits", 100_000, 1)


def test_every_type_arrives_with_its_deadline_and_a_repetition_doubles_nothing(cluster, server, old, new):
    fill(old, 1)
    new("RPUSH", "bits", "of another type")
    new("HSET", b"1\xff\r\n\0 0", "old", "field")
    new("EXPIRE", "bits", 1000)
    counts = {"imported": old("DBSIZE"), "vanished": 0, "missed": 0, "refused": 0}
    for _ in range(2):
        result = import_(cluster, server.url)
        assert json.loads(result.stdout) == counts | {"left_out": []}
        assert f"imported {counts['imported']} keys" in result.stderr
        assert "warning" not in result.stderr
        assert "those of the same name are replaced" in result.stderr
        assert_equal(old, new)


def fill_streams(old):
    for number in range(1, 1201):
        old("XADD", "jobs", f"{number // 3}-{number}", "n", number, "n", b"\xff")
    for group in ("all", b"\xff some", "none"):
        old("XGROUP", "CREATE", "jobs", group, 0)
    old("XREADGROUP", "GROUP", "all", "ann", "COUNT", 1100, "STREAMS", "jobs", ">")
    old("XREADGROUP", "GROUP", b"\xff some", "bob", "COUNT", 20, "STREAMS", "jobs", ">")
    old("XGROUP", "CREATECONSUMER", "jobs", "none", "idle")
    old("XACK", "jobs", "all", "3-9")
    old("XCLAIM", "jobs", "all", "cem", 0, "4-12", "IDLE", 3_600_000, "RETRYCOUNT", 7)
    old("XTRIM", "jobs", "MAXLEN", 1195)
    old("COPY", "jobs", "holes")
    old("XDEL", "holes", "5-15", "400-1200")
    old("EXPIRE", "holes", 10**6)
    old("XADD", "emptied", "MAXLEN", 0, "7-7", "a", "b")
    old("XADD", "plain", f"{2**64 - 1}-{2**64 - 1}", "a", "b")
    for name in ("only a group", "never used"):
        old("XGROUP", "CREATE", name, "g", "$", "MKSTREAM")
    old("XGROUP", "DESTROY", "never used", "g")


def test_every_type_goes_there_and_back_with_its_groups_and_deadlines(cluster, server, old, new):
    fill(old, 2)
    fill_streams(old)
    old("RPUSH", "wider than the port's replies", *(b"%600000d" % number for number in range(16)))
    import_(cluster, server.url)
    for name in ("jobs", "holes", "emptied", "plain", "only a group", "never used"):
        assert content(new, name) == content(old, name), name
    with listening_redis() as other:
        assert json.loads(export(cluster, other.url).stdout)["exported"] == old("DBSIZE")
        assert_equal(old, Peer(other.peer))


def test_an_export_overwrites_and_deletes_only_on_request(cluster, server, old, new):
    new("SET", "both", "ours")
    old("SELECT", 3)
    old("MSET", "both", "theirs", "more", "theirs")
    old("CONFIG", "SET", "requirepass", SECRET)
    export(cluster, server.url, exit_code=5)
    place = f"redis://:{SECRET}@127.0.0.1:{server.port}/3", "--database", "0"
    assert "--replace" in export(cluster, *place, exit_code=2).stderr
    assert old("GET", "both") == b"theirs"
    assert "key more: only the target" in export(cluster, *place, "--replace").stderr
    assert old("MGET", "both", "more") == [b"ours", b"theirs"]
    export(cluster, *place, "--from", url_of(cluster), "--replace", "--prune", "--yes")
    assert_equal(new, old)
    old("CONFIG", "SET", "maxmemory", 1)
    assert "OOM" in export(cluster, *place, "--replace", exit_code=1).stderr


def test_a_plain_export_names_the_databases_that_it_leaves_out(cluster, new):
    note = "kvctl export --to redis://HOST/0"
    assert note not in run_kvctl("--endpoints", cluster.client["n1"], "export").stderr
    new("SET", "a", "b")
    assert note in run_kvctl("--endpoints", cluster.client["n1"], "export").stderr
    assert not run_kvctl("--endpoints", cluster.client["n1"], "export", "user/").stderr


def before_the_comparison(monkeypatch, ask, *commands):
    run = Comparer.run

    def interrupted(*arguments):
        for command in commands:
            ask(*command.split())
        run(*arguments)

    monkeypatch.setattr(Comparer, "run", interrupted)


def test_a_replica_without_its_master_cannot_prune(cluster, new):
    new("SET", "kept", "1")
    with listening_redis() as replica:
        Peer(replica.peer)("REPLICAOF", "127.0.0.1", replica.port)  # A link to itself never comes up.
        assert "without a link" in import_(cluster, replica.url, "--prune", "--yes", exit_code=1).stderr
        assert "without a link" in import_(cluster, replica.url).stderr
    assert new("EXISTS", "kept")


def test_an_export_that_misses_a_key_suggests_eviction(cluster, server, old, new, monkeypatch):
    new("SET", "evicted", "1")
    before_the_comparison(monkeypatch, old, "DEL evicted")
    assert "maxmemory" in export(cluster, server.url, exit_code=1).stderr


def test_every_kind_of_difference_fails_the_copy_and_prevents_pruning(cluster, server, old, new, monkeypatch):
    changes = {
        "added": ("DEL K", "SET K 1"),
        "string": ("SET K 1", "SET K 2"),
        "type": ("SADD K 1", "SET K 1"),
        "hash": ("HSET K a 1 b 2", "HDEL K b"),
        "order": ("RPUSH K 1 2", "LMOVE K K LEFT RIGHT"),
        "long": ("RPUSH K" + " x" * 1500, "LSET K 1400 y"),
        "score": ("ZADD K -1 a", "ZADD K -2 a"),
        "group": ("XGROUP CREATE K g 0 MKSTREAM", "XGROUP SETID K g 5"),
        "kept": ("SET K 1 EX 9000", "PERSIST K"),
        "mortal": ("SET K 1", "EXPIRE K 9000"),
        "later": ("SET K 1 EX 9000", "EXPIRE K 19000"),
    }
    commands = [[each.replace(" K", f" {name}") for each in pair] for name, pair in changes.items()]
    for first, _ in commands:
        old(*first.split())
    new("SET", "mine", 1)
    before_the_comparison(monkeypatch, old, *(then for _, then in commands))
    result = import_(cluster, server.url, "--prune", "--yes", exit_code=1)
    assert [name for name in changes if f"key {name}: " not in result.stderr] == []
    assert (json.loads(result.stdout)["missed"], new("EXISTS", "mine")) == (len(changes), 1)


def test_keys_that_expire_and_writes_that_were_late_are_no_failure(cluster, server, old, new, monkeypatch):
    for number in range(1, 300):
        old("SET", number, "v", "PX", 3 * number)
    old("SET", "late", "v", "EX", 9000)
    before_the_comparison(monkeypatch, new, "EXPIRE late 19000")
    assert "surplus" not in import_(cluster, server.url).stdout
    assert new("TTL", "late") <= 9000


def test_a_repetition_names_a_drained_queue_and_deletes_it_on_request(cluster, server, old, new):
    old("SET", "settings", 1)
    old("RPUSH", "payouts", "ann")
    import_(cluster, server.url)
    old("LPOP", "payouts")
    for options, exit_code in (([], 0), (["--prune"], 2), (["--prune", "--yes"], 0)):
        assert (
            "key payouts: only the target"
            in import_(cluster, server.url, *options, exit_code=exit_code).stderr
        )
    assert_equal(old, new)


def test_functions_and_events_are_named(cluster, server, old, new):
    old("FUNCTION", "LOAD", "#!lua name=billing\nredis.register_function('f', function() end)")
    old("CONFIG", "SET", "notify-keyspace-events", "Ex")
    stderr = import_(cluster, server.url).stderr
    for text in ("libraries: billing", "notify-keyspace-events xE"):
        assert text in stderr


@pytest.mark.parametrize("field_count", [1, 5000])
@pytest.mark.parametrize(("ttl_ms", "reason"), [(5, "a field has a deadline"), (-2, "it changed")])
def test_a_hash_in_which_a_field_expires_is_left_out(
    cluster, server, old, new, monkeypatch, field_count, ttl_ms, reason
):
    old("HSET", "session", *(word for number in range(field_count) for word in (number, "v")), "code", 1)
    old("HSET", "plain", "user", "ann")
    exchange = Source.exchange

    def as_redis_7_4(self, commands):
        return [
            [ttl_ms if field == b"code" else -1 for field in words[4:]] if words[0] == b"HPTTL" else reply
            for words, reply in zip(commands, exchange(self, commands), strict=True)
        ]

    monkeypatch.setattr(Source, "exchange", as_redis_7_4)
    done = import_(cluster, server.url, exit_code=1)
    assert f"key session: {reason}" in done.stderr
    assert new("KEYS", "*") == [b"plain"]


def test_commands_that_we_lack_are_named(cluster, server, old, new):
    old("CONFIG", "RESETSTAT")
    old("GEOADD", "shops", 10, 50, "corner")
    old("CLIENT", "TRACKING", "off")
    for _ in range(2):
        assert "them: CLIENT TRACKING, CONFIG RESETSTAT, GEOADD\n" in import_(cluster, server.url).stderr
    old("ACL", "SETUSER", "blind", "on", ">secret", "+@read", "~*")
    assert "refuses INFO" in import_(cluster, server.url.replace("//", "//blind:secret@")).stderr


def test_a_collection_may_be_larger_than_a_command_and_a_reply(cluster, server, old, new, monkeypatch):
    monkeypatch.setattr(connection, "REPLIES_BYTES_MAX", 1 << 20)
    old("RPUSH", "heavy", *(b"%100000d" % number for number in range(100)))
    import_(cluster, server.url)
    assert_equal(old, new)


def test_a_string_may_be_almost_as_large_as_a_command(server, old, tmp_path):
    """It has its own node, because this value slows down listings, even for a while after its deletion."""
    old("SET", "large", bytes(7 << 20), "EX", 10**6)
    with announced_cluster(tmp_path, nodes=1, shards=1) as nodes, listening_redis() as other:
        import_(nodes, server.url)
        export(nodes, other.url)
        assert_equal(old, Peer(other.peer))


def test_what_cannot_be_copied_is_named_and_the_target_keeps_its_own(cluster, server, old, new, monkeypatch):
    old("SETRANGE", "huge\x1b[2J", 9 << 20, "x")
    old("SADD", b"member\xff", "short", bytes(20_000))
    old("SET", "n" * 5000, "name")
    old("RPUSH", "busy", *range(1500))
    old("RPUSH", "settles", *range(1500))
    old("SET", "module", "x")
    new("SET", b"member\xff", "mine")
    exchange, turns = Source.exchange, iter(range(3))

    def meddling(self, commands):
        if commands and tuple(commands[0][:3]) == (b"LRANGE", b"busy", b"0"):
            old("LMOVE", "busy", "busy", "LEFT", "RIGHT")
        if commands and tuple(commands[0][:3]) == (b"LRANGE", b"settles", b"0") and next(turns, 0):
            old("LPOP", "settles")
        replies = zip(commands, exchange(self, commands), strict=True)
        return [b"ReJSON-RL" if list(words) == [b"TYPE", b"module"] else each for words, each in replies]

    monkeypatch.setattr(Source, "exchange", meddling)
    result = import_(cluster, server.url, exit_code=1)
    reasons = {
        each.get("key", "binary")[:6]: each["reason"] for each in json.loads(result.stdout)["left_out"]
    }
    expected = {"huge\x1b[": "too large", "binary": "16384", "nnnnnn": "4096", "busy": "changed"}
    assert reasons.keys() == {*expected, "module"}
    assert all(text in reasons[name] for name, text in expected.items()), reasons
    assert "key module: its type 'ReJSON-RL' belongs to a module" in result.stderr
    assert "\x1b" not in result.stderr
    assert sorted(new("KEYS", "*")) == [b"member\xff", b"settles"]
    assert new("GET", b"member\xff") == b"mine"
    assert content(new, "settles") == content(old, "settles")


def test_a_swap_of_two_elements_changes_the_fingerprint():
    def total(*values):
        return sum(elements.fingerprint(b"list", index, (value,)) for index, value in enumerate(values))

    assert all(total(b"%d" % n, b"x") != total(b"x", b"%d" % n) for n in range(1000))


def test_a_killed_import_leaves_no_half_key_and_can_be_repeated(cluster, server, old, new):
    old("RPUSH", "long", *range(3500))
    new("RPUSH", "long", "mine")
    program = """if True:
        import os
        from kvstore.cli.keys.redis_copy.copying import _Draft
        from kvstore.cli.main import main
        write = _Draft.write
        _Draft.write = lambda *arguments: (write(*arguments), os.kill(os.getpid(), 9))
        main()"""
    command = [sys.executable, "-c", program, "import", server.url, "--to", url_of(cluster)]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    assert content(new, "long") == [b"mine"]
    [temporary] = new("KEYS", "kvctl-import:*")
    assert 0 < new("TTL", temporary) <= 600
    import_(cluster, server.url)
    assert_equal(old, new)


def before_a_write(monkeypatch, command, number, action):
    """Calls `action(target)` once, before the write with that number among those that have `command`."""
    run, seen = Database.run, []

    def interrupted(self, transactions):
        if any(words[0] == command for each in transactions for words in each):
            seen.append(command)
            if len(seen) == number:
                action(self)
        return run(self, transactions)

    monkeypatch.setattr(Database, "run", interrupted)
    return seen


@pytest.mark.parametrize(("command", "number"), [(b"RPUSH", 2), (b"RENAME", 1)])
def test_a_key_starts_over_if_its_temporary_key_is_lost(
    cluster, server, old, new, monkeypatch, command, number
):
    old("RPUSH", "long", *range(2500))
    seen = before_a_write(monkeypatch, command, number, lambda _: new("FLUSHDB"))
    import_(cluster, server.url)
    assert len(seen) > number
    assert_equal(old, new)


def test_the_import_outlives_its_node_and_asks_for_a_repetition_without_nodes(
    server, old, tmp_path, monkeypatch
):
    old("RPUSH", "long", *range(3500))
    with announced_cluster(tmp_path, shards=1) as nodes:
        alive = {address: name for name, address in nodes.redis.items()}

        def kill(target):
            nodes.kill(alive.pop(str(target.server)))

        before_a_write(monkeypatch, b"RPUSH", 3, kill)
        import_(nodes, server.url)
        with closing(RespPeer(split_address(next(iter(alive))))) as peer:
            assert_equal(old, Peer(peer))
        before_a_write(monkeypatch, b"RPUSH", 2, lambda target: [nodes.kill(each) for each in alive.values()])
        connect = Database._connect

        def impatient(self, next_step):
            self._timeout_s = 0.1 if self.write_bytes_max else self._timeout_s
            connect(self, next_step)

        monkeypatch.setattr(Database, "_connect", impatient)
        assert "repeat the command" in import_(nodes, server.url, exit_code=6).stderr


@pytest.mark.parametrize(
    ("change", "words"), [("RENAME long other", "1 vanished"), ("MSET a 1 b 2", "2 key(s) of the source")]
)
def test_a_source_that_changes_is_reported(cluster, server, old, new, monkeypatch, change, words):
    old("RPUSH", "long", *range(1500))
    before_a_write(monkeypatch, b"RPUSH", 1, lambda _: old(*change.split()))
    assert words in import_(cluster, server.url, exit_code=1).stderr


def test_a_renamed_key_is_reported_although_the_counts_agree(cluster, server, old, new, monkeypatch):
    old("SET", "before", "v")
    old("SET", "too long a name " * 10_000, "v")
    before_a_write(monkeypatch, b"SET", 2, lambda _: old("RENAME", "before", "after"))
    assert "1 key(s) of the source are not in the target" in import_(cluster, server.url, exit_code=1).stderr
    assert "not in the target" not in import_(cluster, server.url, exit_code=1).stderr


@pytest.mark.parametrize("rights", ["+info", "-info"])
def test_other_databases_with_keys_are_named(cluster, server, old, new, rights):
    for database in (7, 0):
        old("SELECT", database)
        old("SET", "a", database)
    old("ACL", "SETUSER", "default", rights)
    assert "their own import: /7 (1)\n" in import_(cluster, server.url).stderr
    assert_equal(old, new)


def test_a_growing_stream_is_copied_as_it_was_first_seen(cluster, server, old, new, monkeypatch):
    old("XGROUP", "CREATE", "log", "g", 0, "MKSTREAM")
    exchange, seen = Source.exchange, []

    def appending(self, commands):
        old("XADD", "log", "*", "f", "v")
        if commands and tuple(commands[0][:2]) == (b"XINFO", b"STREAM"):
            if not seen:  # A delivery is a change, so the first attempt must fail.
                old("XREADGROUP", "GROUP", "g", "ann", "STREAMS", "log", ">")
            seen.append(content(old, "log"))
        return exchange(self, commands)

    monkeypatch.setattr(Source, "exchange", appending)
    assert "key log: its value differs" in import_(cluster, server.url, exit_code=1).stderr
    assert content(new, "log") == seen[1]


def test_urls_may_have_the_forms_of_other_clients(cluster, server, old, new):
    old("SELECT", 2)
    old("SET", "a", "b")
    place, to = f"127.0.0.1:{server.port}", f"redis://{cluster.redis['n1']}/0"
    assert "has no password" in import_(cluster, f"redis://:{SECRET}@{place}/2", "--to", to).stderr
    old("CONFIG", "SET", "requirepass", SECRET)
    for rest in (f"{SECRET}@{place}/2", f"{place}?db=2&password={SECRET}&socket_timeout=15"):
        new("FLUSHDB")
        import_(cluster, f"redis://{rest}", "--to", to)
        assert_equal(old, new)
    assert "expected redis[s]://" in import_(cluster, place, exit_code=2).stderr
    assert "always checked" in import_(cluster, f"rediss://{place}?ssl_cert_reqs=none", exit_code=2).stderr


def test_the_import_waits_for_a_new_cluster_to_announce_its_ports(cluster, server, old, new, monkeypatch):
    old("SET", "a", "b")
    fetch, early = Settings.fetch, [{"nodes": [{}]}]
    monkeypatch.setattr(Settings, "fetch", lambda *arguments: early.pop() if early else fetch(*arguments))
    import_(cluster, server.url)
    assert_equal(old, new)


def test_a_lost_source_asks_for_a_repetition(cluster, server, old, new, monkeypatch):
    old("RPUSH", "long", *range(3500))
    before_a_write(monkeypatch, b"RPUSH", 1, lambda _: old("CLIENT", "KILL", "TYPE", "normal"))
    assert "repeat the command" in import_(cluster, server.url, exit_code=6).stderr
    assert not new("EXISTS", "long")


def until_idle_clients_are_closed(server, old):
    old("CONFIG", "SET", "timeout", 3)
    with closing(RespPeer(("127.0.0.1", server.port))) as idle:
        number = Peer(idle)("CLIENT", "ID")
        while old("CLIENT", "LIST", "ID", number):
            time.sleep(0.1)
    old("CONFIG", "SET", "timeout", 0)


def test_an_import_outlasts_the_idle_timeout_while_it_waits_for_the_target_or_the_user(
    cluster, server, old, new, monkeypatch
):
    def wait(_):
        until_idle_clients_are_closed(server, old)

    old("RPUSH", "list", 1)
    new("SET", "surplus", 1)
    before_a_write(monkeypatch, b"RPUSH", 1, wait)
    monkeypatch.setattr("kvstore.cli.keys.comparison._confirm", wait)
    import_(cluster, server.url, "--prune")
    assert new("KEYS", "*") == [b"list"]


def test_a_late_reply_is_not_taken_for_that_of_the_next_command(server, old):
    with closing(connection.Connection(urls.parse(server.url, "the source", ""), 0.2)) as link:
        with pytest.raises(connection.Unavailable, match="timed out"):
            link.exchange([[b"BLPOP", b"list", b"0"]])
        old("RPUSH", "list", 1)
        with pytest.raises(connection.Unavailable, match="timed out"):
            link.exchange([[b"EXISTS", b"other"]])


def test_a_read_only_user_of_a_replica_with_tls_is_enough(cluster, server, old, new, tmp_path, monkeypatch):
    old("SELECT", 5)
    old("RPUSH", "long", *range(1500))
    old("SET", "short", "x")
    files = Certificates(tmp_path).node("old")
    options = ["--tls-cert-file", files.certificate, "--tls-key-file", files.key, "--tls-auth-clients", "no"]
    options += ["--replicaof", "127.0.0.1", str(server.port)]
    with listening_redis(*options, port_option="--tls-port") as replica:
        ask, deadline = Peer(replica.peer), time.monotonic() + WAIT_S
        while b"master_link_status:up" not in ask("INFO", "replication"):
            assert time.monotonic() < deadline
            time.sleep(0.02)
        ask("ACL", "SETUSER", "reader", "on", f">{SECRET}/@", "+@read", "+select", "~*")
        ask("ACL", "SETUSER", "default", "resetpass", ">other")
        place = f"127.0.0.1:{replica.port}/5/?ssl_cert_reqs=CERT_REQUIRED&ssl_ca_certs={files.ca}"
        assert "needs a password" in import_(cluster, f"rediss://{place}", exit_code=5).stderr
        assert "not accept" in import_(cluster, f"rediss://reader:{SECRET}@{place}", exit_code=5).stderr
        assert "not trusted" in import_(cluster, f"rediss://{place.partition('?')[0]}", exit_code=1).stderr
        import_(cluster, f"rediss://reader:{SECRET}%2F%40@{place}", "--database", "0")
        assert_equal(old, new)
        monkeypatch.setenv("REDISCLI_AUTH", f"{SECRET}/@")
        import_(cluster, f"rediss://reader@{place}")
        new("SELECT", 5)
        assert_equal(old, new)


def test_the_port_is_found_with_the_token_and_the_authority_of_kvctl(server, old, tmp_path, monkeypatch):
    old("SET", "a", "b")
    files = Certificates(tmp_path / "tls").node("n1")
    tls = {"client": {"certificate": files.certificate, "key": files.key}, "allow_plain": True}
    with announced_cluster(tmp_path / "nodes", nodes=1, shards=1, tls=tls) as nodes:
        monkeypatch.setenv("KVCTL_ENDPOINTS", f"https://{nodes.client['n1']}")
        monkeypatch.setenv("KVCTL_CA", files.ca)
        run_kvctl("role", "set", "mover", "redis 0")
        token = run_kvctl("user", "add", "mover", "--role", "mover").stdout.strip()
        assert run_kvctl("auth", "enable").exit_code == 0
        monkeypatch.setenv("KVCTL_TOKEN", token)
        for options in ([], ["--to", f"rediss://{nodes.redis['n1']}"]):
            result = run_kvctl("import", server.url, "-o", "json", *options)
            assert json.loads(result.stdout or "{}").get("imported") == 1, result.stderr
        result = run_kvctl("import", server.url, "--database", "1")
        assert (result.exit_code, "`redis 1`" in result.stderr) == (5, True)


def test_wrong_servers_are_refused_by_name(cluster, server, new):
    assert "the target itself" in import_(cluster, url_of(cluster), exit_code=2).stderr
    assert "the target itself" in export(cluster, url_of(cluster), "--replace", exit_code=2).stderr
    assert new("DBSIZE") == 0
    assert "not the Redis port" in import_(cluster, url_of(cluster), "--to", server.url, exit_code=2).stderr
    with listening_redis("--cluster-enabled", "yes", "--cluster-port", str(*free_ports(1))) as node:
        assert "Redis Cluster" in import_(cluster, node.url, exit_code=2).stderr
        assert "Redis Cluster" in export(cluster, node.url, exit_code=2).stderr
    assert "Redis' protocol" in import_(cluster, f"redis://{cluster.client['n1']}", exit_code=6).stderr


@pytest.mark.parametrize(
    "arguments",
    [
        [f"redis://ann:{SECRET}/x@127.0.0.1:1"],
        [f"redis://127.0.0.1:1?{SECRET}=@127.0.0.1"],
        [f"redis://127.0.0.1:1#{SECRET}@127.0.0.1"],
        [f"valkey://:{SECRET}@127.0.0.1:1"],
        [f"ann:{SECRET}@127.0.0.1:1"],
        ["redis://127.0.0.1:1/16"],
        ["redis://127.0.0.1:1/1?db=2"],
        ["redis://127.0.0.1:1", "--from-line", "2"],
        ["redis://127.0.0.1:1", "--to", "redis://127.0.0.1:1/1", "--database", "2"],
        ["-", "--database", "2"],
        ["-", "--prune"],
        ["redis://127.0.0.1:1", "--yes"],
    ],
)
def test_wrong_arguments_are_refused_without_showing_a_password(cluster, arguments):
    import_(cluster, *arguments, exit_code=2)
