"""Bugs in moving replicas and in adding and removing nodes."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.node.meta import membership, removals
from kvstore.node.meta.cluster_map import REMOVED
from kvstore.node.moves import driver, orphans, steps
from kvstore.node.moves.hosting import Hosting
from kvstore.node.scrub.consistency_checks import ConsistencyChecks
from kvstore.raft.membership import Change
from kvstore.types import NodeId, replica_id
from kvstore.wire import peer
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

MOVE_RULES = "tests/sim/stories/membership/test_move_rules.py::"
LEAVING = "tests/sim/stories/membership/test_leaving.py::"
JOINING = "tests/sim/stories/membership/test_joining.py::"


@planted(
    28,
    "a replica is removed when its successor is added, before the successor votes",
    aim=Aim(faults=("move",), clients=(), nodes=4, fault_s=2),
)
def dropped_before_another_votes() -> Iterator[None]:
    following = steps.next_change

    def too_soon(configuration: Any, desired: Any, view: Any) -> Change | None:
        change = following(configuration, desired, view)
        if change is None or not change.learners or change.removed or len(configuration.voters) < 2:
            return change
        return replace(change, removed=steps._surplus(configuration, desired or (), view))

    with patch.object(driver, "next_change", too_soon):
        yield


@planted(
    14,
    "DestroyReplica destroys the node's replica of the shard, whatever its incarnation",
    shown_by=MOVE_RULES + "test_an_order_to_destroy_is_for_one_incarnation",
)
def ended_by_shard() -> Iterator[None]:
    destroy = Hosting._on_destroy

    def any_incarnation(self: Hosting, node: NodeId, message: peer.DestroyReplica) -> None:
        hosted = self._host.replicas.get(message.shard)
        if hosted is not None:
            message = replace(message, replica=replica_id(self._host.me, hosted.incarnation))
        destroy(self, node, message)

    with patch.object(Hosting, "_on_destroy", any_incarnation):
        yield


@planted(
    28,
    "a removed replica is destroyed before a majority has its removal on disk",
    shown_by=MOVE_RULES + "test_a_replica_is_destroyed_only_when_a_majority_knows_that_it_has_left",
)
def ended_without_proof() -> Iterator[None]:
    def at_once(self: orphans.Orphans, node: NodeId, shard: Any, member: Any) -> None:
        replica = self._host.replicas.get(shard)
        if replica is not None and orphans.is_left_out(replica.core.configuration, member):
            self._host.send_control(node, peer.DestroyReplica(shard, member))

    with patch.object(orphans.Orphans, "destroy_if_orphan", at_once):
        yield


@planted(
    28,
    "a leader destroys a replica as soon as its own configuration lacks it",
    shown_by=MOVE_RULES + "test_a_replica_is_destroyed_only_when_a_majority_knows_that_it_has_left",
)
def ended_without_another_entry() -> Iterator[None]:
    def at_once(self: orphans.Orphans, node: NodeId, shard: Any, member: Any) -> None:
        replica = self._host.replicas.get(shard)
        is_led = replica is not None and replica.led_term is not None
        if is_led and orphans.is_left_out(replica.core.configuration, member):
            self._host.send_control(node, peer.DestroyReplica(shard, member))

    with patch.object(orphans.Orphans, "destroy_if_orphan", at_once):
        yield


@planted(28, "a learner counts as removed from its group", shown_by=MOVE_RULES + "test_a_learner_is_a_member")
def learners_ended() -> Iterator[None]:
    def without_vote(configuration: Any, replica: Any) -> bool:
        return (
            bool(configuration.voters) and not configuration.is_joint and replica not in configuration.voters
        )

    with patch.object(orphans, "is_left_out", without_vote):
        yield


@planted(19, "a new replica votes before it has the log", aim=Aim(faults=("move",), clients=(), nodes=4))
def votes_without_log() -> Iterator[None]:
    # The comparison before a promotion waits for the log too.
    with (
        patch.object(driver.LeaderView, "keeps_pace", lambda self, learner: True),
        patch.object(ConsistencyChecks, "_why_not_promote", lambda *_: ""),
    ):
        yield


@planted(
    20,
    "an incarnation is reused once its replica has left",
    shown_by=MOVE_RULES + "test_no_incarnation_comes_twice",
)
def incarnation_given_again() -> Iterator[None]:
    following = steps.next_incarnation

    def of_members(configuration: Any) -> Any:
        return following(replace(configuration, newest=0))

    with patch.object(steps, "next_incarnation", of_members):
        yield


@planted(
    2,
    "a node is removed while shards still need it",
    shown_by=LEAVING + "test_a_node_that_holds_replicas_is_drained_and_not_removed_before_they_are_gone",
    sign="removed while shards need it",
)
def removed_while_needed() -> Iterator[None]:
    with patch.object(removals, "is_free", lambda node, shards, statuses: True):
        yield


@planted(
    20,
    "a node that has lost its disk comes back under its name",
    shown_by=JOINING + "test_an_emptied_node_does_not_come_back_under_its_name",
    sign="admitted with an empty disk",
)
def emptied_node_admitted() -> Iterator[None]:
    with patch.object(membership, "is_expected", lambda record: record.state != REMOVED):
        yield


@planted(
    20,
    "the id of a removed node is reused",
    shown_by=LEAVING + "test_the_id_of_a_removed_node_is_not_given_again",
    sign="the id is given again",
)
def id_given_again() -> Iterator[None]:
    held = membership.Membership._held

    def forgotten(self: Any, node: NodeId, value: bytes | None) -> Any:
        record = held(self, node, value)
        return None if record is not None and record.state == REMOVED else record

    with patch.object(membership.Membership, "_held", forgotten):
        yield
