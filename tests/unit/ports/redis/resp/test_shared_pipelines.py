"""A connection whose commands share pipelines with others behaves as if they did not."""

from random import Random
from unittest.mock import patch

import pytest

from kvstore.ports.redis.resp import connection
from kvstore.ports.redis.resp.pipeline import CommandQueue
from tests.support.redis_calls import packed
from tests.support.users import add_user, set_mode, token_of
from tests.unit.ports.redis.resp.nodes import PortNode

SHARING = ("INCR @", "get @", "SET @ 7", "RPUSH @ x", "TTL @", "GET @none")
OTHERS = (
    *("GET", "GET @ @", "Get @", "DEL @", "PING", "SELECT 0", "SELECT 1", "MULTI", "EXEC", "DISCARD"),
    *("RESET", "SET @ " + "9" * 900, f"AUTH {token_of('ann')}", f"AUTH {token_of('bob')}"),
)


def together(clients, *commands):
    for client, command in zip(clients, commands, strict=True):
        client.connection.receive(packed(command.split()))
    return [reply for client in clients for reply in client.read()]


def node_with_clients(mode="on"):
    """Returns two clients of ann and two of bob, whose next commands skip the connection's checks."""
    node = PortNode()
    add_user(node, "root", "admin")
    add_user(node, "ann", "redis 0", "redis 1", "redis-pubsub")
    add_user(node, "bob", "redis 0")
    set_mode(node, mode)
    clients = [node.client() for _ in range(4)]
    together(clients, *(f"AUTH {token_of(user)}" for user in ("ann", "ann", "bob", "bob")))
    assert together(clients, *["GET k"] * 4) == [None] * 4
    return node, clients


def random_conversation(seed, mode):
    rng, (node, clients) = Random(seed), node_with_clients(mode)
    for _ in range(600):
        at = rng.randrange(len(clients))
        piece = packed(rng.choice(SHARING if rng.random() < 0.8 else OTHERS).replace("@", f"k{at}").split())
        cut = rng.randrange(len(piece)) if rng.random() < 0.1 else 0
        for part in filter(None, (piece[:cut], piece[cut:])):
            clients[at].connection.receive(part)
        if rng.random() < 0.5:
            node.redis.steps_max = rng.choice((1, 1000))
            node.runtime.run(0.001)
    states = [(each.read(), each.held_bytes, each.is_input_awaited, each.ending) for each in clients]
    return states, node.port.command_counts, node.port.error_counts, node.port.sent_bytes


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "mode"), [(1, "off"), (2, "observe"), (3, "on")])
def test_replies_and_counts_are_the_same_without_sharing(seed, mode):
    with patch.object(connection, "CONNECTIONS_MIN", 100):
        expected = random_conversation(seed, mode)
    assert random_conversation(seed, mode) == expected


def test_a_revoked_grant_stops_the_next_command_of_that_user_alone():
    node, clients = node_with_clients()
    add_user(node, "bob", "redis 1", by="root")
    replies = together(clients, *["INCR k"] * 4)
    assert [str(reply).split()[0] for reply in replies] == ["1", "2", "-NOPERM", "-NOPERM"], "wrong replies"


def test_turning_authentication_on_stops_the_next_command():
    node, _ = node_with_clients("off")
    client = node.client()
    assert client("INCR", "k") == 1
    set_mode(node, "on")
    assert client("INCR", "k").startswith("-NOAUTH")


def test_each_connection_gets_replies_in_its_protocol():
    node, clients = node_with_clients()
    clients[1]("HELLO", 3)
    for client in clients:
        client.connection.receive(packed(["GET", "k"]))
    node.runtime.run(0.2)
    assert [each.received for each in clients[:2]] == [b"$-1\r\n", b"_\r\n"]


def test_the_slow_log_names_each_command_with_its_own_connection():
    node, clients = node_with_clients()
    together(clients, *(f"CLIENT SETNAME c{at}" for at in range(4)))
    held = node.redis.held = []
    together(clients, *(f"GET k{at}" for at in range(4)))
    node.runtime.run(1.0)
    for run in held:
        run()
    assert (len(held), clients[2].read()) == (2, [None])
    entries = [(entry[3], entry[5]) for entry in clients[2]("SLOWLOG", "GET")]
    assert entries == [([b"GET", b"k3"], b"c3"), ([b"GET", b"k2"], b"c2")]


def test_a_stopping_node_answers_and_then_closes():
    node, clients = node_with_clients()
    for client in clients[:2]:
        client.connection.receive(packed(["INCR", "k"]))
    node.port.stop()
    assert [clients[0].read(), clients[1].read(), clients[2].send("INCR k")] == [[1], [2], [3]]
    assert [each.ending for each in clients] == ["closed", "closed", "closed", None]


def test_a_failure_of_the_node_closes_only_the_connections_of_that_pipeline():
    node, clients = node_with_clients()
    held = node.redis.held = []
    together(clients, *["INCR k"] * 4)
    with patch.object(CommandQueue, "measure", side_effect=[RuntimeError, None]):
        for run in held:
            run()
    assert [each.ending for each in clients] == ["refused", "refused", None, None]
    assert [each.read() for each in clients[2:]] == [[3], [4]]


@pytest.mark.parametrize("command", ["INCR k", "APPEND k x"])
def test_single_commands_wait_while_their_client_does_not_read(command):
    _, (client, *_) = node_with_clients()
    client.is_paused = True
    early = [reply for _ in range(5) for reply in client.send(command)]
    client.is_paused = False
    client.connection.on_drain()
    assert (early, client.read()) == ([1], [2, 3, 4, 5])
