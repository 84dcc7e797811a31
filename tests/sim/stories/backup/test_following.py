"""What it costs to follow a shard from nodes that have no replica of it, and that no change is missed."""

from collections import Counter

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.base.config.settings import PlacementSettings
from kvstore.node.watch import Interest
from kvstore.node.watch.source import FRESH_S
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.stages.script import SHARD, Script


class Subscriber:
    """Follows keys of the only shard, as a node's copy of documents does."""

    wants_prev = False

    def __init__(self, script: Script, name: NodeId, interest: Interest) -> None:
        self.interest = interest
        self.not_live_count = 0
        self.keys: list[bytes] = []
        revision = script.replica(script.leader()).machine.revision
        script.process(name).node.keys.watches.follow(self, SHARD, revision)

    def on_due(self, subscription) -> None:
        for event in subscription.feed.take(subscription):
            self.take(event)

    def take(self, event) -> None:
        self.keys.append(event.key)

    def compacted(self, subscription, oldest) -> None:
        raise AssertionError(f"the history before {oldest} is gone")


def followed(edit=lambda config: config) -> tuple[Script, NodeId, Subscriber]:
    """A cluster, a node without a replica, and its subscriber of `wanted/`, whose poll skips other keys."""
    script = Script(nodes=5, edit=edit)
    script.start()
    script.run(2.0)
    script.fill(script.leader(), 200, "old")
    away = next(
        name for name, each in script.cluster.processes.items() if SHARD not in each.node.host.replicas
    )
    subscriber = Subscriber(script, away, Interest(None, b"wanted/"))
    script.run(1.5)
    script.put(script.leader(), "other", "1")
    script.run(0.1)
    return script, away, subscriber


def count_messages(script: Script) -> Counter:
    counts: Counter = Counter()

    def count(source, target, message):
        counts[source, target, type(message)] += 1
        return message

    script.network.sift = count
    return counts


@pytest.mark.slow
def test_only_a_wanted_key_wakes_a_node_without_a_replica() -> None:
    script, away, subscriber = followed()
    leader, counts = script.leader(), count_messages(script)
    script.fill(leader, 100)
    assert counts[leader, away, peer.ForwardReply] <= 2
    script.put(leader, "wanted/a", "1")
    script.ask(leader, "DELETE", "/v1/kv/wanted/a")
    script.run(0.1)
    assert subscriber.keys == [b"wanted/a", b"wanted/a"]


@pytest.mark.slow
def test_a_subscriber_that_joins_a_skipping_poll_gets_its_keys_at_once() -> None:
    script, away, first = followed()
    script.fill(script.leader(), 5)
    second = Subscriber(script, away, Interest(b"exact"))
    for _ in range(3):
        script.put(script.leader(), "exact", "1")
        script.run(0.7)
    assert (first.keys, second.keys) == ([], [b"exact"] * 3)


@pytest.mark.slow
def test_a_skipping_subscriber_keeps_ahead_of_compaction_across_a_change_of_leader() -> None:
    script, _, subscriber = followed(
        lambda config: replace(config, history=replace(config.history, revisions=40))
    )
    leader = script.leader()
    script.fill(leader, 150)
    assert script.replica(leader).machine.compacted > 250
    script.kill(leader)
    script.run_until(lambda: script.leader() is not None, 10.0, "a new leader")
    script.put(script.leader(), "wanted/a", "1")
    script.run(6.0)
    assert subscriber.keys == [b"wanted/a"]


@pytest.mark.slow
def test_heartbeats_are_rarer_between_nodes_that_share_no_shard() -> None:
    script = Script(nodes=6)
    script.start()
    script.run(3.0)
    shards = {name: set(each.node.host.replicas) for name, each in script.cluster.processes.items()}
    counts = count_messages(script)
    script.run(6.0)
    seen = {
        (bool(shards[source] & shards[target]), counts[source, target, peer.NodeHeartbeat])
        for source in shards
        for target in shards.keys() - {source}
    }
    assert seen == {(True, 30), (False, 10)}
    nodes = msgspec.json.decode(script.ask(NodeId("n1"), "GET", "/v1/nodes").body)["nodes"]
    assert all(node["up"] for node in nodes)


def test_a_feed_stays_fresh_when_its_node_loses_the_replica() -> None:
    """Caches and rate limits are refused while any feed of the node is stale."""
    script = Script(edit=lambda config: replace(config, placement=PlacementSettings()))
    script.start()
    script.run(2.0)
    nodes = {name: each.node for name, each in script.cluster.processes.items()}
    for name in nodes:
        Subscriber(script, name, Interest(None, b"wanted/"))
    script.run(FRESH_S + 1)
    script.set_cluster(replication=1, force=True)

    def has_one_replica() -> bool:
        assert all(node.keys.watches.feeds[SHARD].is_fresh for node in nodes.values())
        return sum(SHARD in node.host.replicas for node in nodes.values()) == 1

    script.run_until(has_one_replica, 30.0, "two replicas are dropped")
