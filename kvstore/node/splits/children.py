"""Turns the finished copy of a sealed replica into the first replicas of its two children.

Both children are created by one batch in the node's log, and are hosted once that is synced. A crash before
that leaves the sealed parent, from which they are made again. After that they must never be made again: a
second creation would erase a child's votes and the entries that it has acknowledged."""

import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

from kvstore.node.moves.hosting import Hosting
from kvstore.node.repair.doubts import DoubtsFile
from kvstore.node.repair.quarantine import Quarantine
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.splits.copy import Copy, Half
from kvstore.placement import ShardMap
from kvstore.raft.messages import Configuration, HardState, SnapshotMeta
from kvstore.types import Incarnation, LogIndex, ShardId, Term, incarnation_of, node_of
from kvstore.wal import Key, RecoveredReplica, ShardCreated, SnapshotInstalled

log = logging.getLogger("kvstore.node.splits.births")  # The released name, which log filters match.

MAY_BE_LOST: Final = "the log may have lost this replica"
ASK_AGAIN_S: Final = 0.01
"""The wait before a child repeats its first request for pre-votes. It doubles up to one tick."""


class ChildCreator:
    def __init__(
        self, host: Host, hosting: Hosting, quarantine: Quarantine, shard_map: ShardMap, file: DoubtsFile
    ) -> None:
        self._host = host
        self._hosting = hosting
        self._quarantine = quarantine
        self._children_of = shard_map.children_of
        self._file = file
        self._maybe_split: dict[Key, LogIndex] = {}
        """The replicas that may have had children here whose records the log has lost. The value is the
        replica's last log index at the time of the loss."""

    def load_maybe_split(self) -> bool:
        """Load the saved list at start-up, if damage may have erased replicas from the log. Returns False on
        the first start after the damage; the caller must then call `mark_maybe_split`."""
        saved = self._file.read()
        self._maybe_split = saved or {}
        return saved is not None

    def mark_maybe_split(self, replicas: Iterable[Replica]) -> None:
        """Note which replicas may have had children. A seal is logged before the children are, so only sealed
        ones qualify. The file is written once the quarantines of this start are durable."""
        sealed = (each for each in replicas if each.may_be_sealed)
        self._maybe_split = {(each.shard, each.incarnation): each.core.last_index for each in sealed}
        self._host.persist([], then=lambda: self._file.write(self._maybe_split))

    def unmark_if_seal_refused(self, unsealed: Replica) -> None:
        """Remove a replica from the list if it has applied all entries from before the loss and is not
        sealed. Any seal among those entries was refused, so it has had no children."""
        key = unsealed.shard, unsealed.incarnation
        if key in self._maybe_split and unsealed.machine.applied >= self._maybe_split[key]:
            del self._maybe_split[key]
            self._file.write(self._maybe_split)

    def incarnation_to_create(self, parent: Replica) -> Incarnation | None:
        """Return the incarnation of the children that a sealed replica must create, or None if there are
        none. Children that it may have created before are quarantined instead, so that they are rebuilt."""
        seal = parent.machine.seal
        assert seal is not None, "only a sealed replica has children"
        unknown = [child for child in self._children_of(parent.shard) if self._is_unknown(child)]
        local_voters = [voter for voter in seal.configuration.voters if node_of(voter) == self._host.me]
        if not unknown or not local_voters:
            return None
        if (parent.shard, parent.incarnation) not in self._maybe_split:
            return incarnation_of(local_voters[0])
        for child in unknown:
            self._quarantine.mark(child, incarnation_of(local_voters[0]), MAY_BE_LOST)
        return None

    def lacks_child(self, shard: ShardId) -> bool:
        return any(map(self._is_unknown, self._children_of(shard)))

    def _is_unknown(self, child: ShardId) -> bool:
        """Whether this node has never had any replica of the child, not even a destroyed one."""
        return not self._quarantine.newest(child)

    def create_children(self, copy: Copy) -> None:
        """Create the children's replicas from a finished copy, and end the copy."""
        assert copy.start is not None, "the copy is not finished"
        # Check again: a child's leader may have created a later replica here while the copy was made.
        for half in filter(lambda half: self._is_unknown(half.shard), copy.halves):
            log.info("shard=%d is born of shard %d", half.shard, copy.parent.shard)
            hosted = partial(self._on_hosted, half.shard, copy.parent)
            self._hosting.adopt(_initial_state(half, copy.start), copy.engines.pop(half), hosted)
        copy.end()

    def _on_hosted(self, shard: ShardId, parent: Replica) -> None:
        child = self._host.replicas.get(shard)
        if child is not None:
            child.machine.inherit(parent.machine)
            child.core.start_as_new()
            if parent.led_term is not None:
                self._campaign(child, child.core.term, ASK_AGAIN_S)

    def _campaign(self, child: Replica, first_term: Term, wait_s: float) -> None:
        """Ask for pre-votes until an election begins. Other nodes drop these requests until they have created
        their own replica of the child."""
        host, core = self._host, child.core
        if host.is_stopped or host.replicas.get(child.shard) is not child or core.term != first_term:
            return
        core.campaign()
        host.mark_dirty(child)
        next_wait_s = min(2 * wait_s, host.settings.tick_s)
        host.runtime.call_later(wait_s, self._campaign, child, first_term, next_wait_s)


def _initial_state(half: Half, start: SnapshotMeta) -> RecoveredReplica:
    """Return a child's state in the log. It looks as if the child had installed a snapshot."""
    return RecoveredReplica(
        HardState(start.term, None, start.index),
        installed=SnapshotInstalled(*half, start),
        created=ShardCreated(*half, Configuration()),
        first=LogIndex(start.index + 1),
    )
