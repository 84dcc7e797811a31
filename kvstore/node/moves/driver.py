"""Takes the steps of `steps.py` for every shard that this node leads. It looks for the next step regularly.

A learner gets entries from Raft, or a snapshot where the log has been cut. This module remembers only how far
each learner is and how long it has been silent. A new leader finds that out again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvstore.errors import KvError, NoLeader, Overloaded
from kvstore.node.moves.steps import incarnations, next_change
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.raft import NotLeader, ProposalDropped
from kvstore.raft.membership import Change
from kvstore.runtime.protocols import Transport
from kvstore.types import Incarnation, LogIndex, NodeId, ReplicaId, ShardId, Term, node_of
from kvstore.wire import peer

log = logging.getLogger(__name__)

CHECK_S: Final = 0.5
"""How often a leader looks for the next step, and repeats orders that may have been lost."""
HEARD_S: Final = 0.5
"""A learner that was silent for longer does not keep pace: it should answer several times in this time."""
NOTICED_S: Final = 5.0
"""How long the notice of a damaged replica counts. It is repeated every second."""
LEARNER_TIMEOUT_S: Final = 60.0
"""A learner that is silent for so long, while its node is connected, is given up."""
HAND_OVER_S: Final = 5.0
"""Pause between attempts of a leaving leader to hand over, because it takes no writes meanwhile."""
ADDING_MAX: Final = 2
"""How many shards led by this node may add members at the same time: each has to send a copy."""

DesiredNodesOf = Callable[[ShardId], Sequence[NodeId] | None]
"""The nodes where a shard should be; None: there is no wish."""


class LearnerState(NamedTuple):
    """How a learner was doing at the last look."""

    term: Term
    goal: LogIndex
    """The end of the leader's log then. A learner that has reached it by the next look keeps pace (thesis
    4.2.1). 0: the learner had nothing yet."""
    answered_at: float
    """When it was last heard, or its node was last disconnected."""
    keeps_pace: bool


class Moves:
    """See the module. `desired_nodes_of` may be outdated: only committed configurations decide what is
    safe."""

    def __init__(self, host: Host, transport: Transport, desired_nodes_of: DesiredNodesOf) -> None:
        self._host = host
        self._transport = transport
        self._desired_nodes_of = desired_nodes_of
        self._learners: dict[tuple[ShardId, ReplicaId], LearnerState] = {}
        self._noticed: dict[tuple[ShardId, ReplicaId], float] = {}
        self._handed_over: dict[ShardId, float] = {}
        host.register({peer.CreateRefused: self._on_refused})

    def start(self) -> None:
        self._check()

    def _check(self) -> None:
        if self._host.is_stopped:
            return
        led = [replica for replica in self._host.replicas.values() if replica.led_term is not None]
        self._forget_old(led)
        coming = sum(self._is_adding(replica) for replica in led)
        for replica in led:
            coming += self._advance(replica, may_begin=coming < ADDING_MAX)
        self._host.runtime.call_later(CHECK_S, self._check)

    def _is_adding(self, replica: Replica) -> bool:
        """Whether it counts against COMING_MAX. A shard that waits for a disconnected node does not."""
        return any(self.is_connected(node_of(each)) for each in replica.core.configuration.learners)

    def _forget_old(self, led: list[Replica]) -> None:
        now = self._host.runtime.now()
        learning = {(each.shard, learner) for each in led for learner in each.core.configuration.learners}
        self._learners = {key: each for key, each in self._learners.items() if key in learning}
        self._noticed = {key: at for key, at in self._noticed.items() if now - at < NOTICED_S}
        self._handed_over = {key: at for key, at in self._handed_over.items() if now - at < HAND_OVER_S}

    def _advance(self, replica: Replica, *, may_begin: bool) -> bool:
        """Take the next step, if there is one. True: it adds a member."""
        core = replica.core
        if not core.has_committed_in_term or replica.machine.applied < core.commit:
            return False  # a later configuration may be committed than the one in force here
        for learner in core.configuration.learners:
            self._track(replica, learner)
        desired = self._desired_nodes_of(replica.shard) if self._host.features.may_move else None
        change = next_change(core.configuration, desired, LeaderView(self, replica))
        if change is None or (change.learners and not core.configuration.learners and not may_begin):
            return False
        if replica.me in change.removed:
            self._hand_over(replica, change, desired or ())
            return False
        try:
            self.propose(replica, change)
        except KvError as error:
            log.info("shard=%d waits to change its members: %s", replica.shard, error)
            return False
        return bool(change.learners)

    def _track(self, replica: Replica, learner: ReplicaId) -> None:
        core, now = replica.core, self._host.runtime.now()
        progress = core.progress[learner]
        if progress.match == 0:
            # It has acknowledged nothing, so it may be created again if its node has lost it.
            self._host.send_control(node_of(learner), peer.CreateReplica(replica.shard, learner))
        before = self._learners.get((replica.shard, learner))
        is_known = before is not None and before.term == core.term
        is_heard = progress.silent_ticks * self._host.settings.tick_s < HEARD_S
        answered_at = now
        if before is not None and is_known and not is_heard and self.is_connected(node_of(learner)):
            answered_at = before.answered_at
        keeps_pace = before is not None and is_known and is_heard and 0 < before.goal <= progress.match
        goal = core.last_index if progress.match else LogIndex(0)
        self._learners[replica.shard, learner] = LearnerState(core.term, goal, answered_at, keeps_pace)

    def _hand_over(self, replica: Replica, change: Change, desired: Sequence[NodeId]) -> None:
        """This leader has to leave: hand over, preferably to a voter that stays. The next leader goes on."""
        if replica.shard in self._handed_over:
            return
        core = replica.core
        candidates = [
            voter
            for voter in core.configuration.voters
            if voter not in change.removed and self.is_live(replica, voter)
        ]
        if candidates:
            self._handed_over[replica.shard] = self._host.runtime.now()
            successor = max(
                candidates, key=lambda voter: (node_of(voter) in desired, core.progress[voter].match)
            )
            log.info("shard=%d is handed to %s: this replica is to leave", replica.shard, successor)
            core.transfer_leadership(successor)
            self._host.mark_dirty(replica)

    def propose(self, replica: Replica, change: Change) -> None:
        """Start a change of members.

        Raises: NoLeader, Overloaded; nothing was proposed."""
        if not self._host.features.may_move:
            change = replace(change, newest=Incarnation(0))
        try:
            replica.core.propose_configuration(change)
        except NotLeader as error:
            raise NoLeader("leadership is being handed over", retry_after=1) from error
        except ProposalDropped as error:
            raise Overloaded(str(error), retry_after=1) from error
        self._host.mark_dirty(replica)
        for name, members in (
            ("is to vote", change.voters),
            ("comes as a learner", change.learners),
            ("is to leave", change.removed),
        ):
            for member in members:
                log.info("shard=%d replica=%s %s", replica.shard, member, name)

    # ---- what is known of others -----------------------------------------------------------------

    def notice(self, shard: ShardId, damaged: ReplicaId) -> None:
        """Its node says that this replica is damaged."""
        self._noticed[shard, damaged] = self._host.runtime.now()

    def is_connected(self, node: NodeId) -> bool:
        return node == self._host.me or self._transport.is_connected(node)

    def is_live(self, replica: Replica, member: ReplicaId) -> bool:
        if member == replica.me:
            return True
        noticed_at = self._noticed.get((replica.shard, member))
        is_damaged = noticed_at is not None and self._host.runtime.now() - noticed_at < NOTICED_S
        return self.is_connected(node_of(member)) and not is_damaged

    def now(self) -> float:
        return self._host.runtime.now()

    def learner_state(self, replica: Replica, learner: ReplicaId) -> LearnerState | None:
        return self._learners.get((replica.shard, learner))

    def _on_refused(self, node: NodeId, message: peer.CreateRefused) -> None:
        """The replica to be replaced is healthy again, say after a restart, so no learner was created."""
        replica = self._host.replicas.get(message.shard)
        if replica is None or replica.led_term is None or node_of(message.replica) != node:
            return
        core, learner = replica.core, message.replica
        is_coming = learner in core.configuration.learners and core.progress[learner].match == 0
        older = [each for each in incarnations(core.configuration, node) if each != learner]
        # An older replica that is no member any more will be removed, and then the learner is created.
        if is_coming and any(each in core.configuration.voters for each in older):
            log.warning("shard=%d replica=%s is not needed: its node is healthy", replica.shard, learner)
            try:
                self.propose(replica, Change(removed=(learner,)))
            except KvError as error:
                log.info("shard=%d replica=%s stays for now: %s", replica.shard, learner, error)


class LeaderView:
    """What the leader of one shard sees, as `steps.PeerView` asks for it."""

    def __init__(self, moves: Moves, replica: Replica) -> None:
        self._moves = moves
        self._replica = replica
        self.me = replica.me

    def is_connected(self, node: NodeId) -> bool:
        return self._moves.is_connected(node)

    def is_live(self, replica: ReplicaId) -> bool:
        return self._moves.is_live(self._replica, replica)

    def keeps_pace(self, learner: ReplicaId) -> bool:
        learner_state = self._moves.learner_state(self._replica, learner)
        return learner_state is not None and learner_state.keeps_pace

    def has_timed_out(self, learner: ReplicaId) -> bool:
        learner_state = self._moves.learner_state(self._replica, learner)
        return learner_state is not None and self._moves.now() - learner_state.answered_at > LEARNER_TIMEOUT_S
