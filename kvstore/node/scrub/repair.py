"""Has this node's damaged replicas rebuilt, without ever costing a shard its majority.

The log of a replica with a damaged tablet is intact, so the replica may go on voting. Its node

1. hands the leadership to a replica that is not known to be damaged;
2. waits until the other voters are a majority that is in service, up to date and freshly scrubbed;
3. asks the leader to add the replica's successor as a learner;
4. quarantines the replica when the order to create that learner arrives, if the majority is still there.

So the rebuild is committed before the vote is given up, and any leader finishes it (`moves/steps.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from kvstore.base.runtime.promises import sleep
from kvstore.base.runtime.turns import detach
from kvstore.core.raft.quorum import majority
from kvstore.core.wire.peer import LedShard, StatusReply
from kvstore.errors import KvError
from kvstore.node.moves.driver import DesiredNodesOf, Moves
from kvstore.node.moves.rebuilds import Rebuilds
from kvstore.node.repair.quarantine import Quarantine
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.status import Status, newest_leaders
from kvstore.node.scrub.exchange import ScrubExchange
from kvstore.types import NodeId, ReplicaId, node_of, shard_name

log = logging.getLogger(__name__)

CHECK_TICKS: Final = 5
STEP_S: Final = 1.0
LAG_ENTRIES_MAX: Final = 256
"""A voter that is more than this many entries behind its leader does not count as up to date."""

Statuses = Mapping[NodeId, StatusReply]


class Repair:
    def __init__(
        self,
        host: Host,
        status: Status,
        scrubs: ScrubExchange,
        moves: Moves,
        rebuilds: Rebuilds,
        quarantine: Quarantine,
        desired_nodes_of: DesiredNodesOf,
    ) -> None:
        self._host = host
        self._status = status
        self._scrubs = scrubs
        self._moves = moves
        self._rebuilds = rebuilds
        self._quarantine = quarantine
        self._desired_nodes_of = desired_nodes_of
        self._progress: dict[Replica, str] = {}
        """For each replica under repair, what the repair does or waits for."""
        self._runs: dict[Replica, int] = {}

    def describe(self) -> str:
        """Name the damaged replicas that are still in service."""
        damaged = [each for each in self._host.replicas.values() if each.damage is not None]
        states = [
            f"shard {shard_name(each.shard)}: {self._progress.get(each, 'just found')}" for each in damaged
        ]
        return f"{'; '.join(states)} ({damaged[0].damage})" if damaged else ""

    def sweep(self) -> None:
        """Called on each tick."""
        if self._host.ticks.count % CHECK_TICKS == 0:
            for replica in (*self._host.replicas.values(), *self._quarantine.halted()):
                if replica.damage is not None and replica not in self._progress and self._is_due(replica):
                    detach(self._repair(replica))

    def _is_due(self, replica: Replica) -> bool:
        """Whether the replica is damaged, still on this node, and without a successor."""
        is_here = self._is_in_service(replica) or replica in self._quarantine.halted()
        is_newest = self._quarantine.newest(replica.shard) <= replica.incarnation
        return replica.damage is not None and is_here and is_newest and not self._host.is_stopped

    def _is_in_service(self, replica: Replica) -> bool:
        return self._host.replicas.get(replica.shard) is replica

    async def _repair(self, replica: Replica) -> None:
        self._progress[replica] = "just found"
        while self._is_due(replica):
            progress = await self._step(replica, await self._status.ask_all())
            if progress != self._progress[replica]:
                log.warning("shard=%d replica=%s is damaged: %s", replica.shard, replica.me, progress)
            self._progress[replica] = progress
            await sleep(self._host.runtime, STEP_S)
        del self._progress[replica]
        self._runs.pop(replica, None)

    async def _step(self, replica: Replica, statuses: Statuses) -> str:
        led, desired = newest_leaders(statuses).get(replica.shard), self._desired_nodes_of(replica.shard)
        if led is None:
            return "its repair waits for a leader"
        healthy = healthy_voters(led, statuses)
        if led.leader == replica.me and healthy:
            self._hand_over(replica, healthy)
            return "it hands over its leadership"
        if desired is not None and self._host.me not in desired and healthy:
            return "it is being moved to another node"
        if self._is_in_service(replica) and (obstacle := await self._obstacle(replica, led, statuses)):
            return f"it keeps voting, because {obstacle}"
        try:
            await self._rebuilds.ask(node_of(led.leader), replica.shard, replica.me)
        except KvError as error:
            return f"it cannot be rebuilt yet: {error.detail}"
        return "it is being rebuilt"

    def _hand_over(self, replica: Replica, healthy: list[ReplicaId]) -> None:
        core, successor = replica.core, self._host.runtime.rng.choice(healthy)
        may_transfer = core.is_leader and core.transfer_target is None and self._is_in_service(replica)
        if may_transfer and successor in core.configuration.voters and core.keeps_up(successor):
            self._host.mark_dirty(replica)
            core.transfer_leadership(successor)

    async def _obstacle(self, replica: Replica, led: LedShard, statuses: Statuses) -> str:
        """Say why the shard cannot do without the replica's vote yet, or return ""."""
        healthy, needed = healthy_voters(led, statuses), majority(len(led.voters))
        if led.voters == (replica.me,):
            return "it is the only copy"
        if len(healthy) < needed:
            return f"{len(healthy)} of the other voters are healthy, and {needed} are needed"
        if (first := _first_in_line(led, statuses)) not in (None, self._host.me):
            return f"the replica on {first} is rebuilt first"
        if not self._host.features.may_ask_scrubs:
            return "the other voters cannot be scrubbed before `kvctl cluster upgrade`"
        run = self._runs.setdefault(replica, self._host.runtime.rng.getrandbits(53))
        replies = await self._scrubs.ask(led.shard, healthy, run)
        going = [reply for reply in replies.values() if not reply.has_failed]
        if len(going) < needed:
            failed = next(each for each, reply in replies.items() if reply.has_failed)
            if all(reply.digest is not None for reply in going):
                del self._runs[replica]
            return f"the scrub of {failed} has failed: {replies[failed].damage or replies[failed].problem}"
        intact_count = sum(reply.digest is not None for reply in going)
        return "the other voters are being scrubbed" if intact_count < needed else ""

    def make_way(self, replica: Replica) -> bool:
        """Quarantine a damaged replica so that its successor can be created, and return whether that was
        done. The majority is checked again here, because the order to rebuild may be old or come from an
        operator."""
        if replica.damage is None or replica.led_term is not None:
            return False
        configuration, reached = replica.core.configuration, self._status.reached()
        for voters in filter(None, (configuration.voters, configuration.outgoing)):
            others = [each for each in voters if each != replica.me and node_of(each) in reached]
            if sum(self._moves.is_live(replica, each) for each in others) < majority(len(voters)):
                return False
        self._host.remove(replica)
        log.critical("shard=%d replica=%s is quarantined: %s", replica.shard, replica.me, replica.damage)
        self._quarantine.on_halt(replica, replica.damage, is_lost=True)
        return True


def healthy_voters(led: LedShard, statuses: Statuses) -> list[ReplicaId]:
    """The voters that are in service, up to date, and not known to be damaged."""
    matches = dict(led.matches)
    return [
        voter
        for voter in led.voters
        if (status := statuses.get(node_of(voter))) is not None
        and (led.shard, voter) in (status.hosted or ())
        and led.shard not in status.damaged_tablets
        and all(fetch.shard != led.shard for fetch in status.fetches)
        and matches.get(voter, 0) >= max(1, led.applied - LAG_ENTRIES_MAX)
    ]


def _first_in_line(led: LedShard, statuses: Statuses) -> NodeId | None:
    """Return the node whose replica is to be repaired next. A node that is already rebuilding its replica
    comes first, and then the node with the lowest id whose replica is damaged."""
    nodes = [node for node in map(node_of, led.voters) if node in statuses]
    rebuilding = [node for node in map(node_of, led.learners) if node in nodes]
    return min(
        rebuilding or (node for node in nodes if led.shard in statuses[node].damaged_tablets), default=None
    )
