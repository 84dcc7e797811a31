"""INFO's figures about the node, SLOWLOG, CLIENT KILL, and the commands that are refused by name."""

import platform
import re

import pytest

from kvstore.base.runtime.usage import read_usage
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.resp import pipeline, slow_log
from kvstore.store import commands
from kvstore.store.redis.space import FLUSHING, prefix_of
from tests.support.users import add_user, set_mode, token_of


@pytest.fixture
def all_are_slow(monkeypatch):
    monkeypatch.setattr(pipeline, "SLOW_S", 0.0)


def users_of(node):
    for name, grant in {"root": "admin", "ann": "redis 0", "bob": "redis 0", "exporter": "metrics"}.items():
        add_user(node, name, grant)
    set_mode(node, "on")
    clients = [node.client() for _ in range(3)]
    for client, name in zip(clients, ("root", "ann", "bob"), strict=True):
        assert client("AUTH", token_of(name)) == "+OK"
    return clients


def monitor_of(node):
    client = node.client()
    assert client("AUTH", token_of("exporter")) == "+OK"
    return client


def test_info_counts_commands_their_time_and_errors(node, client):
    node.port.backend.view.usage = read_usage
    node.redis.held = []
    client.send("SET a 1", "INCR a", "NOPE")
    node.redis.held.pop()()
    client.read()
    fields = dict(line.split(":", 1) for line in client("INFO", "all").decode().split() if ":" in line)
    calls, usec, _ = fields["cmdstat_incr"].split(",")
    assert (calls, int(usec[5:])) == ("calls=1", pytest.approx(100_000, abs=1))
    assert (fields["errorstat_ERR"], fields["total_error_replies"]) == ("count=1", "1")
    assert 1 << 20 < int(fields["used_memory"]) <= int(fields["used_memory_peak"])
    assert float(fields["used_cpu_user"]) > 0
    for whose in ("children", "main_thread"):
        assert float(fields[f"used_cpu_sys_{whose}"]) + float(fields[f"used_cpu_user_{whose}"]) >= 0
    assert b"cmdstat" not in client("INFO")


def test_info_names_the_system(client):
    """Without it Redisson assumes Windows, and misreads the lengths that `struct.pack` writes."""
    assert f"\r\nos:{platform.system()}\r\n".encode() in client("INFO", "server")


def test_info_shows_only_the_callers_databases_and_no_flushed_keys(node):
    def store(database, key):
        shard = node.router.shard_of(stored := prefix_of(database) + key)
        node.router.write(shard, commands.encode(None, [commands.put(stored, b"\0")]), False, 1e9, stored)

    root, ann, _ = users_of(node)
    for database in range(3):
        store(database, layout.key_of(b"a"))
    store(2, FLUSHING)
    assert [re.findall(rb"db\d+", each("INFO")) for each in (root, ann)] == [[b"db0", b"db1"], [b"db0"]]
    assert re.findall(rb"db\d+", monitor_of(node)("INFO", "all")) == [b"db0", b"db1"]


def test_the_slow_log_is_bounded_and_has_no_passwords(client, all_are_slow):
    for number in range(slow_log.ENTRIES_MAX):
        client("GET", number)
    client.send("AUTH secret", "HELLO 2 AUTH default secret", "HELLO 2 SETNAME me")
    client.send("MULTI", "GET a", "EXEC", "GET b")
    client("SADD", "s" * 130, *range(40))
    newest, multi = client("SLOWLOG", "GET", 2)
    words = [b"SADD", b"s" * 128 + b"... (2 more bytes)", *(b"%d" % n for n in range(29))]
    assert newest[3:] == [[*words, b"... (11 more arguments)"], b"10.9.9.9:5000", b"me"]
    assert (newest[0], multi[3]) == (slow_log.ENTRIES_MAX + 1, [b"EXEC", b"... (1 more commands)"])
    assert "secret" not in str(client("SLOWLOG", "GET", -1))
    assert client.send("SLOWLOG LEN", "SLOWLOG RESET", "SLOWLOG GET") == [slow_log.ENTRIES_MAX, "+OK", []]


def test_no_user_sees_the_arguments_of_another(node, all_are_slow):
    root, ann, bob = users_of(node)
    ann("SET", "a", "private")
    assert bob.send("SLOWLOG GET", "SLOWLOG LEN", "SLOWLOG RESET") == [[], 0, "+OK"]
    assert monitor_of(node).send("SLOWLOG RESET", "SLOWLOG GET", "SLOWLOG LEN") == ["+OK", [], 1]
    assert [each("SLOWLOG", "GET")[0][3] for each in (ann, root)] == [[b"SET", b"a", b"private"], [b"SET"]]
    assert (root("SLOWLOG", "RESET"), ann("SLOWLOG", "LEN")) == ("+OK", 0)


def test_client_kill_closes_what_matches_all_filters(node, client):
    idle, blocked, subscribed = (node.client() for _ in range(3))
    idle.connection.peer = ("::1", 7)
    blocked.send("BLPOP l 0")
    subscribed.send("SUBSCRIBE c")
    assert client.send("CLIENT KILL TYPE pubsub ADDR [::1]:7", "CLIENT KILL LADDR x") == [0, 0]
    assert (client("CLIENT", "KILL", "[::1]:7"), idle.ending, blocked.ending) == ("+OK", "closed", None)
    assert (client("CLIENT", "KILL", "TYPE", "pubsub"), subscribed.ending) == (1, "closed")
    assert (client("CLIENT", "KILL", "USER", "default"), blocked.ending) == (1, "closed")
    assert node.redis.waits == []
    assert (client.send("CLIENT KILL 10.9.9.9:5000", "PING"), client.ending) == (["+OK"], "closed")


def test_client_kill_does_not_wait_for_a_client_that_has_stopped_reading(node, client):
    stuck = node.client()
    stuck.send("SUBSCRIBE c")
    stuck.connection.socket.is_paused = True
    assert (client("CLIENT", "KILL", "TYPE", "pubsub"), stuck.ending) == (1, "dropped")


def test_client_kill_in_the_middle_of_a_write_runs_no_later_command(node, client):
    writer = node.client()
    node.redis.held = []
    writer.send("SET a 1", "CLIENT ID", "SET b 1")
    assert (client("CLIENT", "KILL", "ID", writer.connection.id), writer.ending) == (1, "closed")
    [finish_write], node.redis.held = node.redis.held, None
    finish_write()
    assert (writer.read(), client("EXISTS", "b")) == ([], 0)


def test_only_an_administrator_kills_the_connections_of_others(node):
    root, ann, bob = users_of(node)
    assert bob.send("CLIENT KILL USER ann", f"CLIENT KILL ID {ann.connection.id}") == [0, 0]
    assert (root("CLIENT", "KILL", "USER", "ann"), ann.ending, bob.ending) == (1, "closed", None)


@pytest.mark.parametrize(
    ("command", "beginning", "feature"),
    [
        ("GEOADD a 1 2 b", "command 'GEOADD'", "geo commands"),
        ("fcall f 0", "command 'fcall'", "functions"),
        ("FUNCTION LOAD x", "subcommand 'LOAD'. Try FUNCTION HELP.", "functions"),
        ("MODULE LIST", "command 'MODULE'", "modules"),
        ("CLUSTER SLOTS", "command 'CLUSTER'", "cluster mode"),
        ("HEXPIRE a 1 FIELDS 1 b", "command 'HEXPIRE'", "commands newer than redis 7.0"),
        ("SENTINEL FAILOVER a", "subcommand 'FAILOVER'", "sentinel's administration"),
        ("JSON.GET a", "command 'JSON.GET'", "modules"),
        ("CLIENT TRACKING on", "subcommand 'TRACKING'. Try CLIENT HELP.", "client tracking"),
    ],
)
def test_features_that_are_left_out_are_refused_by_name(client, command, beginning, feature):
    [reply] = client.send(command)
    assert reply.startswith(f"-ERR unknown {beginning}")
    assert f"this port does not have {feature}" in reply.lower()
