"""Bugs by which a node without a replica answers otherwise than the others."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.replication.calls import ReadCall
from kvstore.node.replication.heartbeats import NodeHeartbeats
from kvstore.node.replication.routing.forwarding import Forwarder
from kvstore.node.replication.shard_facts import ShardFacts
from tests.sim.planted.plant import planted

COMPARED = "tests/sim/states/test_any_node.py::"
STALE_READS = COMPARED + "test_stale_reads_give_their_age_and_keep_their_bound_without_a_majority"
DIFFER = "the nodes differ"


@planted(0, "a forwarded stale read loses its bound", shown_by=STALE_READS, sign=DIFFER)
def forwarded_read_has_no_bound() -> Iterator[None]:
    send = Forwarder.send

    def without_bound(self, call, node):
        if isinstance(call, ReadCall):
            call.max_staleness_s = None
        send(self, call, node)

    with patch.object(Forwarder, "send", without_bound):
        yield


@planted(0, "a stale read waits for a replica that hangs", shown_by=STALE_READS, sign=DIFFER)
def hung_replica_is_asked() -> Iterator[None]:
    with patch.object(NodeHeartbeats, "silence_s", lambda *_: 0.0):
        yield


@planted(
    0,
    "a forwarded long poll ends with its first slice",
    shown_by=COMPARED + "test_a_long_poll_lasts_as_long_as_it_asks",
    sign=DIFFER,
)
def long_poll_has_one_slice() -> Iterator[None]:
    with patch.object(Forwarder, "_waits_on", lambda *_: False):
        yield


@planted(
    0,
    "only a node's own replicas tell it of a promotion",
    shown_by=COMPARED + "test_no_node_of_a_promoted_standby_applies_a_retry",
    sign=DIFFER,
)
def promotion_known_by_replicas() -> Iterator[None]:
    def locally(self):
        return max((each.machine.standby.cut_ms for each in self._host.replicas.values()), default=0)

    with patch.object(ShardFacts, "mirrored_until_ms", locally):
        yield


@planted(
    0,
    "only a node's own replicas tell it that it is a standby",
    shown_by=COMPARED + "test_every_node_of_a_standby_tells_redis_that_it_is_a_replica",
    sign=DIFFER,
)
def shard_reports_ignored() -> Iterator[None]:
    with patch.object(ShardFacts, "_on_reports", lambda *_: None):
        yield


@planted(
    0,
    "a node without a replica follows the users at a leader that hangs",
    shown_by="tests/sim/stories/replication/test_shard_facts.py::"
    "test_a_removed_user_is_gone_within_a_second_although_the_old_leader_hangs",
    sign="the access ends",
)
def new_leader_not_reported() -> Iterator[None]:
    with patch.object(ShardFacts, "to_send", lambda _: None):
        yield
