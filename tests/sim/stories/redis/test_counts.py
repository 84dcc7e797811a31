"""PUBLISH and PUBSUB count the subscribers of all nodes."""

import math

import pytest

from kvstore.base.runtime import turns
from kvstore.ports.redis.engine.audience import Kind
from kvstore.ports.redis.service import census
from kvstore.store import commands
from kvstore.store.restore.ops import BeginRestore, EndRestore
from kvstore.wire import peer
from tests.sim.stages.redis_channels import Client, subscriber
from tests.sim.stages.redis_stages import RedisScript, multi
from tests.sim.stages.script import N1, N2, N3

CENSUS_MESSAGES = (peer.SubscribersChanged, peer.SubscribersRequest, peer.SubscribersReply)


def count(script, name=N1):
    return script.say(name, "PUBLISH news m")


def test_every_node_counts_all_subscribers_alone_in_multi_and_in_scripts():
    script = RedisScript()
    plain = subscriber(script, N2, "SUBSCRIBE news")
    subscriber(script, N3, "PSUBSCRIBE n*")
    subscriber(script, N1, "PSUBSCRIBE n*")
    sharded = subscriber(script, N3, "SSUBSCRIBE news")
    for name in (N1, N2, N3):
        client = Client(script, name)
        assert (client("SPUBLISH news s"), client("PUBLISH news m")) == (1, 3)
        assert (client("PUBSUB NUMSUB news x"), client("PUBSUB NUMPAT")) == (["news", 1, "x", 0], 1)
        assert client("PUBSUB CHANNELS") == client("PUBSUB SHARDCHANNELS") == ["news"]
    assert (plain.messages(), sharded.messages()) == (["news m"] * 3, ["news s"] * 3)
    assert script.say(N3, multi("PUBLISH news m", "PUBSUB NUMPAT"), database=5) == b"*2\r\n:3\r\n:1\r\n"
    assert script.say(N3, multi("PUBSUB NUMPAT"), database=16) == b"*1\r\n:1\r\n"
    source = "return {redis.call('publish', 'ne' .. 'ws', 'm'), redis.call('pubsub', 'numpat')}"
    assert client("EVAL", source, 0) == [3, 1]


def test_a_subscription_is_confirmed_only_when_the_next_leader_counts_it_too():
    script = RedisScript()
    subscriber(script, N3, "SUBSCRIBE news")
    script.run(0.2)
    script.hold(lambda _, target, message: target == N2 and isinstance(message, peer.SubscribersReply))
    subscriber(script, N3, "SUBSCRIBE news")
    script.lead(N2)
    published = script.begin(N1, "PUBLISH news m")
    script.run(0.1)
    assert published.replies != [b":1\r\n"], "wrong: a confirmed subscription was not counted"
    script.mend()
    script.run(census.TICK_S + 0.1)
    assert count(script) == b":2\r\n"


def test_no_message_comes_before_the_confirmation():
    script = RedisScript()
    assert count(script) == b":0\r\n"
    script.hold(lambda source, _, message: source == N3 and isinstance(message, peer.SubscribersRequest))
    client = Client(script, N2)
    client.link.send(("SUBSCRIBE", "news"))
    script.run(0.2)
    assert (count(script), client.messages()) == (b":1\r\n", [])
    script.mend()
    script.run(1.0)
    assert client.received == [["subscribe", "news", 1], ["message", "news", "m"]]


def test_a_subscription_begins_while_earlier_ones_wait_for_a_dead_node():
    """Celery subscribes to each result without reading the confirmation."""
    script = RedisScript()
    client = subscriber(script, N2, "SUBSCRIBE old")
    client.received.clear()
    script.kill(N3)
    for line in ("SUBSCRIBE a", "UNSUBSCRIBE old", "PING", "SUBSCRIBE news", "QUIT"):
        client.link.send(tuple(line.split()))
    script.run(0.2)
    assert (count(script), client.received) == (b":1\r\n", []), "wrong: a subscription began late"
    script.run(census.HELD_S + census.TICK_S)
    assert client.received[:6] == [
        ["subscribe", "a", 2],
        ["unsubscribe", "old", 1],
        ["pong", ""],
        ["subscribe", "news", 2],
        ["message", "news", "m"],
        "OK",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["unsubscribes", "closes", "dies", "is cut off", "restarts"])
def test_a_subscriber_stops_being_counted(end):
    script = RedisScript()
    subscriber(script, N2, "SUBSCRIBE news")
    client = subscriber(script, N3, "SUBSCRIBE news")
    if end == "unsubscribes":
        client("UNSUBSCRIBE")
    elif end == "closes":
        client.link.close()
        script.run(0.1)
    else:
        (script.part if end == "is cut off" else script.kill)(N3)
        if end == "restarts":
            script.restart(N3)
        until = script.cluster.world.now + census.LEASE_S
        while script.cluster.world.now < until:
            assert script.say(N1, "PUBLISH news m") in (b":1\r\n", b":2\r\n")
            script.run(0.2)
    assert count(script) == b":1\r\n"
    if end == "is cut off":
        assert script.say(N3, "PUBSUB NUMSUB news").startswith((b"-TRYAGAIN", b"-ERR outcome unknown"))
        script.mend()
        script.run(census.TICK_S + 0.1)
        assert count(script) == b":2\r\n"


@pytest.mark.slow
def test_a_leader_that_has_just_started_waits_for_the_counts():
    script = RedisScript()
    subscriber(script, N3, "SUBSCRIBE news")
    script.hold(lambda source, target, message: target == N2 and isinstance(message, CENSUS_MESSAGES))
    script.kill(N2)
    script.restart(N2)
    script.run(1.2)  # It may lead by then, and cannot have given up on its peers yet.
    script.lead(N2)
    published = script.begin(N1, "PUBLISH news m")
    script.run(0.3)
    script.mend()
    assert script.replies(published) == [b":1\r\n"], "wrong: it counted without a node"


@pytest.mark.slow
def test_a_leader_that_had_given_up_on_a_node_must_learn_of_its_new_subscription():
    script = RedisScript()
    assert count(script) == b":0\r\n"
    script.hold(lambda source, _, message: source == N1 and isinstance(message, peer.SubscribersRequest))
    script.run(4.0)
    assert Client(script, N3)("SUBSCRIBE news").startswith("TRYAGAIN")


def test_a_restore_disconnects_the_subscribers_and_later_ones_are_counted():
    script = RedisScript()
    client = subscriber(script, N3, "SUBSCRIBE news")
    for op in (BeginRestore(b"backup", 1000), EndRestore(b"backup", True)):
        script.process(N1).node.router.write(0, commands.encode(None, [op]), True, math.inf)
        script.run(0.1)
    assert client.received[0].startswith("ERR messages were lost")
    assert (client.link.is_open, count(script)) == (False, b":0\r\n")
    client = subscriber(script, N3, "SUBSCRIBE news")
    assert (count(script), client.messages()) == (b":1\r\n", ["news m"])


@pytest.mark.slow
def test_counts_hold_through_a_split_and_the_death_of_the_leader():
    script = RedisScript()
    subscriber(script, N2, "SUBSCRIBE news")
    subscriber(script, N3, "SUBSCRIBE news")
    script.set_cluster(shards=2)
    while script.cluster.shard_map.count < 2:
        assert count(script, N2) == b":2\r\n"
        script.run(0.2)
    script.wait_for_splits(2)
    script.kill(N1)
    assert [script.say(N2, "PUBLISH news m", database) for database in range(16)] == [b":2\r\n"] * 16


def seconds_for(script, action):
    began = script.cluster.world.now
    action()
    return script.cluster.world.now - began


@pytest.mark.slow
def test_a_node_that_asks_and_hears_nothing_soon_stops_delaying_subscriptions():
    script = RedisScript()
    assert count(script) == b":0\r\n"
    script.hold(lambda _, target, message: target == N3 and isinstance(message, CENSUS_MESSAGES))
    delays = [seconds_for(script, lambda: subscriber(script, N2, "SUBSCRIBE news")) for _ in range(4)]
    assert max(delays) < 4
    assert max(delays[2:]) < 0.1, "wrong: every subscription waits"
    script.mend()
    script.run(census.TICK_S + 0.1)
    script.lead(N3)
    assert count(script) == b":4\r\n"


@pytest.mark.slow
def test_a_node_whose_counts_arrive_slowly_delays_publishing_only_briefly(monkeypatch):
    monkeypatch.setattr(census, "PAGE_BYTES", 1)
    script = RedisScript()
    client = subscriber(script, N3, "SUBSCRIBE news")
    on_reply = (leader := script.process(N1).redis.census)._on_reply
    leader._on_reply = lambda node, reply: leader._runtime.call_later(node == N3, on_reply, node, reply)
    client.link.send(("SUBSCRIBE", *map(str, range(30))))
    script.run(0.1)
    for _ in range(4):
        script.run(0.5)
        began = script.cluster.world.now
        assert count(script) == b":1\r\n", "wrong: PUBLISH waits for a slow node"
        assert script.cluster.world.now - began < 3


def test_a_node_that_is_behind_does_not_fetch_the_same_changes_for_every_notice():
    script = RedisScript()
    assert count(script) == b":0\r\n"
    replies = script.hold(lambda _, target, message: isinstance(message, peer.SubscribersReply))
    for number in range(50):
        script.process(N2).redis.census.set(Kind.CHANNEL, b"%d" % number, 1)
        script.run(0.005)
    assert sum(bool(reply.rows) for reply in replies) <= 4


@pytest.mark.slow
def test_only_nodes_that_may_have_to_count_ask_while_nothing_changes():
    script = RedisScript(nodes=5)
    names = [f"n{number}" for number in range(1, 6)]
    replicas = {name for name in names if 0 in script.process(name).node.host.replicas}
    for name in names:
        subscriber(script, name, "SUBSCRIBE news")
    script.run(0.2)
    askers = set()
    script.hold(
        lambda source, _, message: isinstance(message, peer.SubscribersRequest) and askers.add(source)
    )
    script.run(4.0)
    assert askers == replicas != set(names)
    assert [count(script, name) for name in names] == [b":5\r\n"] * 5


def test_the_subscriptions_of_a_closed_connection_end_in_slices(monkeypatch):
    script = RedisScript()
    client = Client(script, N3)
    client("SUBSCRIBE", *map(str, range(20)))
    script.run(0.1)
    monkeypatch.setattr(turns, "SLICE_S", 0.0)
    client.link._connection.drop()
    assert script.process(N3).redis.census.own.of[Kind.CHANNEL], "all ended in one turn of the loop"
    script.run(0.5)
    assert Client(script, N1)("PUBSUB CHANNELS") == []
