"""Copies of shards on this node that are out of every quorum: damaged, halted, or lost.

They have no Raft core: they neither vote nor acknowledge nor support a leader (pitfall 29), whatever
arrives for them. The mark is durable, peers are told again and again, and the damaged tablet stays where
it is, because it may be all that is left of the shard. What ends it is the word of the shard's leader
that the group does without it (`moves/endings.py`).
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.types import Incarnation, ShardId, replica_id
from kvstore.wal import Key, Quarantined
from kvstore.wire import peer

log = logging.getLogger(__name__)

NOTICE_S = 1.0
"""How often peers are reminded of a quarantined replica: the notice may be lost, a leader may be new."""


class QuarantinedReplica(NamedTuple):
    reason: str
    is_marked: bool
    """Its mark is in the log, or on its way: no restart will host it."""
    halted: Replica | None
    """What this process had opened of it."""


class Quarantine:
    def __init__(self, host: Host) -> None:
        self._host = host
        self.copies: dict[Key, QuarantinedReplica] = {}
        """Every incarnation on disk that is not hosted."""
        self._newest: dict[ShardId, Incarnation] = {}
        """Highest incarnation this node has ever known of each shard, destroyed ones included."""

    def start(self) -> None:
        self._notice()

    def know(self, shard: ShardId, incarnation: Incarnation) -> None:
        """This incarnation exists or existed here, so it is never made again."""
        self._newest[shard] = max(incarnation, self._newest.get(shard, Incarnation(0)))

    def newest(self, shard: ShardId) -> int:
        """Highest incarnation ever known here, 0 if there was none."""
        return self._newest.get(shard, 0)

    def halted(self) -> list[Replica]:
        """Replicas that this process has opened and taken out of service."""
        return [copy.halted for copy in self.copies.values() if copy.halted is not None]

    # ---- taking out ------------------------------------------------------------------------------

    def mark(self, shard: ShardId, incarnation: Incarnation, reason: str) -> None:
        """Take a replica out of every quorum, durably."""
        self._host.write_down([Quarantined(shard, incarnation, reason)])
        self.hold(shard, incarnation, reason)

    def hold(self, shard: ShardId, incarnation: Incarnation, reason: str) -> None:
        """Keep a replica whose mark is in the log."""
        me = replica_id(self._host.me, incarnation)
        log.critical("shard=%d replica=%s is quarantined: %s", shard, me, reason)
        self._keep((shard, incarnation), QuarantinedReplica(reason, is_marked=True, halted=None))

    def on_halt(self, replica: Replica, reason: str, is_lost: bool) -> None:
        """It is out of service. Unless it is lost, a restart may find it fit: it has no mark yet."""
        key = (replica.shard, replica.incarnation)
        if is_lost:
            self._host.write_down([Quarantined(*key, reason)])
        self._keep(key, QuarantinedReplica(reason, is_marked=is_lost, halted=replica))

    def _keep(self, key: Key, copy: QuarantinedReplica) -> None:
        self.know(*key)
        self.copies[key] = copy
        self._report_newest(key[0])

    def _report_newest(self, shard: ShardId) -> None:
        """Several incarnations of a shard may be kept; people are told of the newest."""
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

    # ---- the end ---------------------------------------------------------------------------------

    def mark_all(self, shard: ShardId) -> None:
        """A later incarnation comes: no restart may host what was halted only beside it."""
        for key, copy in list(self.copies.items()):
            if key[0] == shard and not copy.is_marked:
                self._host.write_down([Quarantined(*key, copy.reason)])
                self.copies[key] = copy._replace(is_marked=True)

    def give_up(self, key: Key) -> Replica | None:
        """This copy gets its tombstone; what this process had opened of it."""
        halted = self.copies.pop(key).halted
        self._report_newest(key[0])
        return halted
