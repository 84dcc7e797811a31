"""Tracks this node's quarantined replicas, which are damaged, halted or lost.

A quarantined replica never votes, acknowledges or supports a leader (pitfall 29 in docs/pitfalls.md). The
quarantine is recorded in the log and announced to the peers repeatedly. The damaged data may be the shard's
last copy, so it is kept until the shard's leader confirms that the replica is no longer a member
(`moves/orphans.py`).

A replica is identified by its shard and its *incarnation*, a number that grows with each new replica of the
shard.
"""

import logging
from collections.abc import Sequence
from typing import NamedTuple

from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import Entry
from kvstore.types import Incarnation, ShardId, replica_id
from kvstore.wal import Key, Quarantined, RecoveredReplica
from kvstore.wire import peer

log = logging.getLogger(__name__)

NOTICE_S = 1.0
"""Interval for repeating quarantine notices, because a notice may be lost or the leader may change."""


class QuarantinedReplica(NamedTuple):
    reason: str
    is_marked: bool
    """A `Quarantined` record is in the log or queued for it, so a restart will not host the replica."""
    halted: Replica | None
    """The replica object, if this process had opened the replica before it was halted."""
    entries: Sequence[Entry] = ()
    """If there is no `halted` replica: its log entries as read at startup, kept in case a recovery puts it
    aside."""
    evicted: range = range(0)
    """The indexes of its entries before those, which were not loaded."""


class Quarantine:
    def __init__(self, host: Host) -> None:
        self._host = host
        self.copies: dict[Key, QuarantinedReplica] = {}
        """Every replica on this node's disk that is not in service."""
        self._newest: dict[ShardId, Incarnation] = {}
        """The highest incarnation of each shard that this node has ever had, including destroyed ones."""

    def start(self) -> None:
        self._notice()

    def know(self, shard: ShardId, incarnation: Incarnation) -> None:
        """Note that this incarnation exists or existed here, so that it is never created again."""
        self._newest[shard] = max(incarnation, self._newest.get(shard, Incarnation(0)))

    def newest(self, shard: ShardId) -> int:
        """Return the highest incarnation of the shard that this node has ever had, or 0."""
        return self._newest.get(shard, 0)

    def halted(self) -> list[Replica]:
        """Return the replicas that this process opened and later took out of service."""
        return [copy.halted for copy in self.copies.values() if copy.halted is not None]

    def mark(
        self, shard: ShardId, incarnation: Incarnation, reason: str, recovered: RecoveredReplica | None = None
    ) -> None:
        """Quarantine a replica and record that in the log."""
        self._host.persist([Quarantined(shard, incarnation, reason)])
        self.hold(shard, incarnation, reason, recovered)

    def hold(
        self, shard: ShardId, incarnation: Incarnation, reason: str, recovered: RecoveredReplica | None = None
    ) -> None:
        """Register a replica whose `Quarantined` record is already in the log."""
        me, found = replica_id(self._host.me, incarnation), recovered or RecoveredReplica()
        log.critical("shard=%d replica=%s is quarantined: %s", shard, me, reason)
        evicted = range(found.first, found.first_loaded)
        copy = QuarantinedReplica(reason, is_marked=True, halted=None, entries=found.entries, evicted=evicted)
        self._keep((shard, incarnation), copy)

    def on_halt(self, replica: Replica, reason: str, is_lost: bool) -> None:
        """Register a replica that was stopped while running. The quarantine is written to the log only if the
        replica has lost data; otherwise a restart may bring it back into service."""
        key = (replica.shard, replica.incarnation)
        if is_lost:
            self._host.persist([Quarantined(*key, reason)])
        self._keep(key, QuarantinedReplica(reason, is_marked=is_lost, halted=replica))

    def _keep(self, key: Key, copy: QuarantinedReplica) -> None:
        self.know(*key)
        self.copies[key] = copy
        self._report_newest(key[0])

    def _report_newest(self, shard: ShardId) -> None:
        """Show the shard's newest quarantined incarnation in the node's status."""
        mine = [key for key in self.copies if key[0] == shard]
        if mine:
            newest = max(mine)
            self._host.damaged[shard] = self.copies[newest].reason
            self._host.damaged_replicas[shard] = replica_id(self._host.me, newest[1])
        else:
            self._host.damaged.pop(shard, None)
            self._host.damaged_replicas.pop(shard, None)

    def _notice(self) -> None:
        if self._host.is_stopped:
            return
        me = self._host.me
        for shard, incarnation in sorted(self.copies):
            notice = peer.QuarantineNotice(shard, replica_id(me, incarnation))
            for node in (me, *self._host.peers):
                self._host.send_control(node, notice)
        self._host.runtime.call_later(NOTICE_S, self._notice)

    def mark_all(self, shard: ShardId) -> None:
        """Make the shard's quarantines durable, so that no restart hosts an old replica beside a new one."""
        for key, copy in list(self.copies.items()):
            if key[0] == shard and not copy.is_marked:
                self._host.persist([Quarantined(*key, copy.reason)])
                self.copies[key] = copy._replace(is_marked=True)

    def give_up(self, key: Key) -> Replica | None:
        """Forget a replica that is being destroyed, and return its object if this process had opened it."""
        halted = self.copies.pop(key).halted
        self._report_newest(key[0])
        return halted
