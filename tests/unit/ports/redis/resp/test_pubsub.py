"""Subscriptions, on the feeds of real state machines."""

from unittest.mock import patch

import pytest

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.turns import SLICE_S
from kvstore.errors import Compacted, Unavailable
from kvstore.ports.redis.resp import pubsub
from kvstore.ports.redis.service import subscriptions


def payloads(client):
    return [message[-1] for message in client.read()]


def test_messages_of_all_databases_reach_channels_and_patterns(node, client):
    other, publisher = node.client(), node.client()
    client.send("SUBSCRIBE news", "PSUBSCRIBE n*s x?")
    other.send("HELLO 3", "SUBSCRIBE news")
    for database in range(17):
        publisher.send(f"SELECT {database}", "PUBLISH nobody m", f"PUBLISH news {database}")
        payload = b"%d" % database
        assert other.received.startswith(b">3\r\n")
        assert other.read() == [[b"message", b"news", payload]]
        assert client.read() == [[b"message", b"news", payload], [b"pmessage", b"n*s", b"news", payload]]
    assert node.metric("kv_redis_messages_total") == 3 * 17


def test_a_subscription_begins_after_what_was_answered_before_it(node, client):
    early, publisher = node.client(), node.client()
    early.send("SUBSCRIBE c")
    # No turn of the loop lies between these, so the node's feed has not delivered the first message yet.
    publisher.connection.receive(b"PUBLISH c old\r\n")
    client.connection.receive(b"SUBSCRIBE c\r\n")
    publisher.connection.receive(b"PUBLISH c new\r\n")
    assert (payloads(client), payloads(early)) == ([1, b"new"], [b"old", b"new"])


@pytest.mark.slow
@pytest.mark.parametrize("is_known", [True, False])
def test_no_message_is_lost_or_repeated_through_splits_and_outages(node, client, is_known):
    publisher = node.client()
    client.send("PSUBSCRIBE *")
    node.runtime.tick_s = 0.002  # Makes delivery pause, so that the tails fall behind.
    for number in range(60):
        publisher.connection.receive(b"PUBLISH c %d\r\n" % number)
        if number in (10, 40):
            node.router.split(8 if number == 10 else 16, is_known=is_known)
        if number == 25:
            node.router.fail = dict.fromkeys(node.router.machines, Unavailable("no leader"))
            node.router.end_waits()
            node.router.fail = {}
        if number % 7 == 0:
            node.runtime.turn()
    node.runtime.run(2)
    assert payloads(client) == [b"%d" % number for number in range(60)]


def test_without_a_leader_a_subscription_is_not_confirmed(node, client):
    node.router.fail = dict.fromkeys(node.router.machines, Unavailable("no leader"))
    assert client("SUBSCRIBE", "c") == "-TRYAGAIN no leader"
    assert client("PING") == "+PONG"


def test_a_subscriber_whose_history_is_gone_is_told_and_disconnected(node, client):
    client.send("SUBSCRIBE c")
    node.router.fail = dict.fromkeys(node.router.machines, Compacted("gone", compacted=50))
    node.router.end_waits()
    assert (client.read(), client.ending) == (
        ["-ERR messages were lost, because this node fell too far behind"],
        "refused",
    )
    assert node.watches.open_count == 0


def test_a_slow_subscriber_is_dropped_alone(node, client, monkeypatch):
    monkeypatch.setattr(pubsub, "UNSENT_BYTES_MAX", 1000)
    slow, publisher = node.client(), node.client()
    client.send("SUBSCRIBE c")
    slow.send("SUBSCRIBE c")
    slow.is_paused = True
    for _ in range(3):
        publisher("PUBLISH", "c", "x" * 600)
    assert (len(client.read()), client.ending, slow.ending) == (3, None, "dropped")


def test_the_last_subscriber_takes_the_tails_with_it(node, client):
    for end in (lambda: client.send("UNSUBSCRIBE"), lambda: client("RESET"), client.connection.on_lost):
        client.send("SUBSCRIBE a b")
        assert (node.watches.open_count, node.metric("kv_redis_subscriptions")) == (16, 2)
        end()
        assert (node.watches.open_count, node.metric("kv_redis_subscriptions")) == (0, 0)


def test_subscriptions_are_bounded(client, monkeypatch):
    monkeypatch.setattr(subscriptions, "PATTERNS_MAX", 2)
    monkeypatch.setattr(subscriptions, "HELD_BYTES_MAX", 4000)
    assert "key_bytes_max is 4096" in client("SUBSCRIBE", "a", "c" * 4097)
    assert "key_bytes_max is 4096" in client("PUBLISH", "c" * 4097, "m")
    assert "the limit is 1024" in client("PSUBSCRIBE", "a", "?" * 1025)
    assert "more than 2 patterns" in client("PSUBSCRIBE", "a", "b", "c")
    assert "would pass 4000 bytes" in client("SUBSCRIBE", *range(10))
    assert client("PING") == "+PONG"


@pytest.mark.parametrize("ending", ["UNSUBSCRIBE c", "RESET", "QUIT"])
def test_a_message_that_has_counted_a_subscriber_arrives_before_it_leaves(client, ending):
    client.send("HELLO 3", "SUBSCRIBE c")
    assert [b"message", b"c", b"last"] in client.send("PUBLISH c last", ending)[:-1]


def test_config_set_names_what_it_does_not_support(client):
    assert "'maxmemory' is not supported" in client(
        "CONFIG", "SET", "notify-keyspace-events", "E", "maxmemory", 1
    )
    for flag in "edm":
        assert f"class '{flag}' is not supported" in client(
            "CONFIG", "SET", "notify-keyspace-events", "E" + flag
        )
    assert client("CONFIG", "GET", "notify-keyspace-events")[1] == b""


def test_a_crowd_gets_a_message_in_slices_except_those_that_leave_meanwhile(node, monkeypatch):
    crowd, publisher, turn = [node.client() for _ in range(6)], node.client(), Promise()
    for each in crowd:
        each.send("SUBSCRIBE c d")
    on_message = pubsub.Subscriber.on_message

    def slowly(subscriber, encoded):
        node.runtime.time_s += 0.6 * SLICE_S
        on_message(subscriber, encoded)

    monkeypatch.setattr(pubsub.Subscriber, "on_message", slowly)
    with patch.object(node.port.backend.turns, "next", return_value=turn):
        publisher.send("PUBLISH c m")
    assert [len(payloads(each)) for each in crowd] == [1, 1, 0, 0, 0, 0]
    crowd[3].connection.on_lost()
    turn.resolve(None)
    assert [len(payloads(each)) for each in crowd] == [0, 0, 1, 0, 1, 1]
    assert node.metric("kv_redis_messages_total") == 5
