"""A subscription begins when its command arrives."""

from unittest.mock import patch

import pytest

from kvstore.base.runtime import turns
from kvstore.ports.redis.resp.connection import Connection
from kvstore.store.redis.space import prefix_of
from kvstore.wire import peer
from tests.sim.stages.redis_channels import Client, subscriber
from tests.sim.stages.redis_stages import RedisScript, multi
from tests.sim.stages.script import N1, N2, N3


def payloads(client):
    return [each[-1] for each in client.received if isinstance(each, list) and each[0] == "message"]


def with_two_leaders():
    """N1 leads the returned database, and N3 the other shard, which has database 0."""
    script = RedisScript(shards=2)
    shards = [script.cluster.shard_map.shard_of(prefix_of(each)) for each in range(16)]
    script.lead(N3, shards[0])
    script.lead(N1, 1 - shards[0])
    return script, shards.index(1 - shards[0])


@pytest.mark.slow
@patch.object(turns, "SLICE_S", 0.0)
def test_queued_subscriptions_get_what_is_published_during_an_election_and_nothing_older():
    script, leaderless = with_two_leaders()
    early, client = subscriber(script, N2, "SUBSCRIBE b"), Client(script, N2)
    script.freeze(N1, 60.0)
    client.link.send(("SUBSCRIBE", "a"))
    script.run(0.1)
    script.say(N3, "PUBLISH b old")
    script.run(0.2)
    client.link.send(("SUBSCRIBE", "b"))
    script.run(0.2)
    script.say(N3, multi("PUBLISH b 1", "PUBLISH b 2"))
    script.say(N3, "PUBLISH b 3", leaderless)
    script.run(4.0)
    assert sorted(payloads(client)) == ["1", "2", "3"], "wrong: the subscription began at another time"
    assert payloads(early) == ["old", "1", "2", "3"]


@pytest.mark.slow
def test_a_subscription_that_is_renewed_in_the_queue_repeats_no_message():
    script, _ = with_two_leaders()
    client = subscriber(script, N2, "SUBSCRIBE b")
    script.freeze(N1, 60.0)
    client.link.send(("SUBSCRIBE", "a"), ("UNSUBSCRIBE", "b"), ("SUBSCRIBE", "b"))
    script.run(0.3)
    script.say(N3, "PUBLISH b once")
    script.run(5.0)
    assert (payloads(client), client.received[-1]) == (["once"], ["subscribe", "b", 2])


@pytest.mark.slow
def test_a_subscription_follows_the_earlier_commands_of_its_connection():
    script = RedisScript()
    client = Client(script, N2)
    script.freeze(N1, 0.5)
    client.link.send(("PUBLISH", "a", "own"), ("SUBSCRIBE", "a"))
    script.run(4.0)
    assert client.received == [0, ["subscribe", "a", 1]]


@pytest.mark.slow
def test_a_subscription_whose_beginning_is_unknown_is_refused():
    script = RedisScript()
    script.hold_all(peer.PublishedReply)
    script.freeze(N1, 0.2)
    assert Client(script, N2)("SUBSCRIBE a").startswith("TRYAGAIN n1, the leader of a database")


def test_a_queue_of_subscriptions_shares_its_questions_to_the_leader():
    script, asked = RedisScript(), []
    script.hold(lambda _, __, message: isinstance(message, peer.PublishedRequest) and asked.append(message))
    client = Client(script, N2)
    script.freeze(N1, 0.3)
    for number in range(50):
        client.link.send(("SUBSCRIBE", number))
    script.run_until(lambda: len(client.received) == 50, 10.0, "all are confirmed")
    assert len(asked) == 2


def test_a_subscription_gets_what_was_published_while_its_input_waited_for_a_slice():
    script = RedisScript()
    client = Client(script, N2)
    script.say(N1, "PUBLISH a old")
    script.run(1.0)
    script.say(N1, "PUBLISH a new")
    receive = Connection.receive
    with patch.object(Connection, "receive", lambda connection, piece: receive(connection, piece, 0.5)):
        client.link.send(("SUBSCRIBE", "a"))
        script.run(0.5)
    assert payloads(client) == ["new"]
