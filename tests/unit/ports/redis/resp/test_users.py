"""Authentication and grants."""

import pytest

from kvstore.ports.redis.engine.audience import Route
from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.service import messages
from kvstore.store import commands
from tests.support.users import add_user, set_mode, token_of
from tests.unit.ports.redis.resp.nodes import PortNode

NOAUTH = "-NOAUTH Authentication required."
WRONGPASS = "-WRONGPASS invalid username-password pair or user is disabled."


@pytest.fixture
def node():
    node = PortNode()
    users = {
        "root": ["admin"],
        "ann": ["redis 0", "redis-pubsub"],
        "bob": ["redis 1"],
        "eve": ["read", "write"],
    }
    for name, grants in users.items():
        add_user(node, name, *grants)
    set_mode(node, "on")
    return node


def client_of(node, user):
    client = node.client()
    assert client("AUTH", token_of(user)) == "+OK"
    return client


def words_of(command):
    words = command.name.split("|")
    return words + ["1"] * (abs(command.arity) - len(words))


def test_nothing_runs_before_authentication(node, client):
    for command in COMMANDS.values():
        if command.name not in ("auth", "hello", "quit", "reset"):
            assert NOAUTH[1:] in client(*words_of(command)), command.name
    assert client("HELLO", 3).startswith("-NOAUTH HELLO must be called")
    assert node.redis.batches == []


@pytest.mark.slow
def test_without_a_grant_only_commands_of_the_connection_run(node):
    client = client_of(node, "eve")
    for command in COMMANDS.values():
        if command.family != "connection" or "pubsub" in command.flags or command.name == "watch":
            assert client(*words_of(command)).startswith("-NOPERM"), command.name
    assert (client("PING"), client("INFO", "keyspace"), node.redis.batches) == (
        "+PONG",
        b"# Keyspace\r\n",
        [],
    )


def test_the_ways_to_authenticate(node, client):
    token = token_of("ann")
    for words in (["AUTH", token[:-1] + "x"], ["AUTH", "secret"], ["AUTH", "bob", token]):
        assert client.send(words, "GET a") == [WRONGPASS, NOAUTH]
    for words in (["AUTH", token], ["AUTH", "ann", token], ["HELLO", 3, "AUTH", "default", token]):
        # The limits for strangers end within the same piece of input.
        assert client.send(words, ["SET", "a", "x" * 20_000], "AUTH secret", "DEL a")[1:] == [
            "+OK",
            WRONGPASS,
            1,
        ]
        assert client.send("RESET", "GET a") == ["+RESET", NOAUTH]
    assert client("SET", "a", "x" * 20_000) == "-ERR Protocol error: unauthenticated bulk length"
    assert node.client("ann").send("GET a", "AUTH secret") == [None, WRONGPASS]
    assert node.client("nobody")("GET", "a") == NOAUTH


def test_grants_are_for_one_database_and_name_themselves(node):
    bob = client_of(node, "bob")
    assert bob("GET", "a").endswith("it needs the grant 'redis 0'")
    assert bob.send("SELECT 1", "INCR a", "FLUSHDB") == ["+OK", 1, "+OK"]
    assert bob("PUBLISH", "c", "m").endswith("'redis-pubsub'")
    assert [reply[-7:] for reply in bob.send("FLUSHALL", "SCRIPT FLUSH")] == ["'admin'"] * 2
    assert client_of(node, "root")("FLUSHALL") == "+OK"
    assert [batch.database for batch in node.redis.batches[-16:]] == list(range(16))


def test_only_an_administrator_sees_the_connections_of_others(node):
    ann, root = client_of(node, "ann"), client_of(node, "root")
    assert [each("CLIENT", "LIST").count(b"\n") for each in (ann, root)] == [1, 2]


def test_a_lost_grant_ends_what_rests_on_it(node):
    idle, queued, slow, blocked, subscribed = (client_of(node, "ann") for _ in range(5))
    queued.send("MULTI", "INCR a")
    blocked.send("BLPOP l 0")
    subscribed.send("SUBSCRIBE c")
    node.redis.steps_max, slow.is_paused = 1, True
    assert slow.send("INCR b", "INCR b") == [1]
    batch_count = len(node.redis.batches)

    add_user(node, "ann", "redis-pubsub", by="root")
    slow.is_paused = False
    slow.connection.on_drain()
    replies = [idle("GET", "a"), queued("EXEC"), *slow.read(), *blocked.read()]
    assert [reply[:7] for reply in replies] == ["-NOPERM"] * 4
    assert (blocked.ending, subscribed.ending, node.redis.waits) == ("refused", None, [])
    assert len(node.redis.batches) == batch_count

    add_user(node, "ann", "redis 0", by="root")
    assert (subscribed.read()[0][:7], subscribed.ending) == ("-NOPERM", "refused")
    assert idle("GET", "a") is None


@pytest.mark.parametrize("mode", ["off", "observe"])
def test_unless_users_are_on_no_password_is_needed_and_a_token_is_kept(node, client, mode):
    set_mode(node, "off")
    set_mode(node, mode)
    ann, subscribed = client_of(node, "ann"), node.client()
    subscribed.send("SUBSCRIBE c")
    assert client("INCR", "a") == 1
    set_mode(node, "on")
    assert (client("INCR", "a"), ann("INCR", "a"), subscribed.read()) == (NOAUTH, 2, [NOAUTH])


@pytest.mark.parametrize(
    "login",
    [
        "AUTH secret",
        "HELLO 2 AUTH default secret",
        f"AUTH {token_of('nobody')}",
        f"AUTH bob {token_of('ann')}",
    ],
)
def test_only_the_mode_observe_takes_a_wrong_password(node, client, login):
    def reply():
        replies = client.send(login)
        node.runtime.run(0.2)
        return str([*replies, *client.read()][0])

    set_mode(node, "off")
    assert reply().startswith("-ERR AUTH <password> called without any password configured")
    set_mode(node, "observe")
    assert not reply().startswith("-")


def test_an_empty_password_passes_only_while_authentication_is_not_on(node, client):
    def reply():
        client.connection.receive(b'AUTH default ""\r\n')
        node.runtime.run(0.2)
        return str(client.read()[0])

    assert reply().startswith("-WRONGPASS")
    set_mode(node, "off")
    assert reply().endswith("OK")


@pytest.mark.parametrize("grant", ["redis", "redis 16", "redis 01", "redis-pubsub a"])
def test_malformed_grants_are_refused(grant):
    assert PortNode().ask_json("PUT", "/v1/roles/r", {"grants": [grant]}).status == 400


def test_a_client_that_has_not_authenticated_gets_no_backlog(client):
    client.is_paused = True
    assert client("PING") == NOAUTH
    client.connection.receive(b"PING\r\n" * 20_000)
    assert client.is_input_held


def test_key_events_reach_only_those_who_may_use_their_database(node):
    ann, root = client_of(node, "ann"), client_of(node, "root")
    assert "needs the grant 'admin'" in ann("CONFIG", "SET", "notify-keyspace-events", "AE")
    for client in (ann, root):
        client.send("PSUBSCRIBE *", "SUBSCRIBE __keyspace@1__:secret")
    for database, name in enumerate((b"open", b"secret")):
        key, event = messages.key_of(database), (name, b"set", Route.KEYSPACE.value)
        command = commands.encode(None, [commands.put(key, messages.pack([event]))])
        node.router.write(node.router.shard_of(key), command, False, 1e9, key)
    assert [message[-2] for message in ann.read()] == [b"__keyspace@0__:open"]
    assert len(root.read()) == 3


def test_sentinels_channels_need_a_user_but_no_grant(node, client):
    assert client("SUBSCRIBE", "+switch-master") == NOAUTH
    bob = client_of(node, "bob")
    assert bob("SUBSCRIBE", "+switch-master", "news").startswith("-NOPERM")
    assert bob("SUBSCRIBE", "+switch-master") == [b"subscribe", b"+switch-master", 1]
    bob.connection.authorize_again()
    assert bob("UNSUBSCRIBE") == [b"unsubscribe", b"+switch-master", 0]


def test_sentinels_patterns_need_no_grant_and_get_no_published_message(node):
    bob = client_of(node, "bob")
    for pattern in ("*", "shops-down", "secretsdown"):
        assert bob("PSUBSCRIBE", "[-+]sdown", pattern).startswith("-NOPERM")
    for count in range(1, 65):
        assert bob("PSUBSCRIBE", "*" * count + "sdown")[2] == count
    assert bob("PSUBSCRIBE", "?sdown").startswith("-ERR more than 64 subscriptions")
    assert client_of(node, "root")("PUBLISH", "secretsdown", "x") == 0
