"""Does this node's part of each split: copies the parent, creates its children, and destroys it.

The steps follow from the state of the replicas and from the meta shard's record of the splits, not from
events. So it does not matter whether a seal arrives by the log, with a snapshot or is found at a start, and
nothing is remembered over a restart. `docs/internals/splits.md` describes the whole procedure.
"""

import logging
from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.protocols import Timer
from kvstore.node.disk.tablets import Tablets
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.moves.hosting import Hosting
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.splits.children import ChildCreator
from kvstore.node.splits.copy import Copy, Step
from kvstore.node.splits.retirement import Retirement
from kvstore.placement import ShardMap
from kvstore.types import Incarnation, ShardId

log = logging.getLogger(__name__)

CHECK_TICKS: Final = 10
"""Splits are checked once in this many ticks. A failed copy restarts at the next check."""
REST_TIMES: Final = 4
"""Before the seal, each slice of a copy costs a rest this many times as long. So all copies together take a
fifth of the event loop's time."""
REST_S_MIN: Final = 0.001
TURN_S_MAX: Final = 0.1
"""Copies that are behind catch up for this long at a time, plus one slice. So they get their fifth while
a pass of the event loop takes up to 0.4 s, and lengthen a pass by a quarter."""


class LocalSplits:
    """Runs this node's splits. `lacks_room(byte_count)` returns the reason why copies of that size do not fit
    on the disk, or "" if they fit."""

    def __init__(
        self,
        host: Host,
        tablets: Tablets,
        hosting: Hosting,
        child_creator: ChildCreator,
        retirement: Retirement,
        cluster_map: ClusterMap,
        shard_map: ShardMap,
        lacks_room: Callable[[int], str],
    ) -> None:
        self._host = host
        self._tablets = tablets
        self._hosting = hosting
        self._child_creator = child_creator
        self._retirement = retirement
        self._cluster_map = cluster_map
        self._shard_map = shard_map
        """Only used to look up children and ranges, which are the same in all maps of a cluster."""
        self._lacks_room = lacks_room
        self.copies: dict[ShardId, Copy] = {}
        self._problems: dict[ShardId, str] = {}
        """For each shard that should be copied but cannot be, the reason."""
        self._next_turn: Timer | None = None
        self._due_at = 0.0
        """When the rests for all slices so far are over."""

    def problems(self) -> list[str]:
        return [f"shard {shard} cannot be copied to split: {why}" for shard, why in self._problems.items()]

    def sweep(self) -> None:
        """Called on each tick."""
        if self._host.ticks.count % CHECK_TICKS == 0:
            self.check()

    def check(self) -> None:
        """Take every step that is due. Call this when a replica is sealed or the cluster map has changed."""
        if self._host.is_stopped or not self._hosting.is_open:
            return
        self._retirement.retire_below(self._cluster_map.splits.retired_below)
        wanted = {
            shard: incarnation
            for shard, replica in sorted(self._host.replicas.items())
            if (incarnation := self._children_wanted(replica)) is not None
        }
        self._problems = {shard: why for shard, why in self._problems.items() if shard in wanted}
        for shard, copy in list(self.copies.items()):
            if not copy.is_current or wanted.get(shard) != copy.halves[0].incarnation:
                self.copies.pop(shard).end()
        for shard, incarnation in wanted.items():
            self._advance(self._host.replicas[shard], incarnation)
        self._start_copying()

    def _children_wanted(self, replica: Replica) -> Incarnation | None:
        """Return the incarnation of the children that the replica should be copied for, or None."""
        if replica.machine.seal is not None:
            return self._child_creator.incarnation_to_create(replica)
        self._child_creator.unmark_if_seal_refused(replica)
        is_next = replica.shard < self._cluster_map.splits.copy_below and replica.core.is_voter
        # After a restart the children may already exist, although the parent has not reapplied its seal yet.
        return replica.incarnation if is_next and self._child_creator.lacks_child(replica.shard) else None

    def _advance(self, parent: Replica, incarnation: Incarnation) -> None:
        copy = self.copies.get(parent.shard)
        if (
            copy is None
            and parent.damage is not None
            and (parent.health.has_failed_read or parent.machine.seal is None)
        ):
            self._report(parent.shard, "its tablet is damaged")
            return
        # A copy must not fill the disk while the parent serves. After the seal, it must finish regardless.
        if parent.machine.seal is None and (why := self._lacks_room(self._bytes_to_copy(parent, copy))):
            self._report(parent.shard, why)
            if copy is not None:
                self.copies.pop(parent.shard).end()
        elif copy is not None:
            copy.advance()
        else:
            log.info("shard=%d is being copied for a split", parent.shard)
            copy = Copy(self._host, self._tablets, self._shard_map, parent, incarnation, self._on_step)
            self.copies[parent.shard] = copy

    def _bytes_to_copy(self, parent: Replica, copy: Copy | None) -> int:
        """Return the free disk space that a new copy needs, or 0 if the copy has already begun."""
        if copy is not None:
            return 0
        unfinished = [each.parent for each in self.copies.values() if not each.parent.is_ready_to_seal]
        return sum(replica.machine.byte_count() for replica in (parent, *unfinished))

    def _on_step(self, copy: Copy) -> None:
        shard = copy.parent.shard
        if copy.failure is not None:
            self._report(shard, str(copy.failure))
        elif copy.step in (Step.READY, Step.FINISHED):
            self._problems.pop(shard, None)
        if copy.step is Step.FINISHED:
            self._child_creator.create_children(copy)
        if copy.step is Step.ENDED:
            self.copies.pop(shard, None)
        self._start_copying()

    def _report(self, shard: ShardId, why: str) -> None:
        if shard not in self._problems:
            log.warning("shard=%d cannot be copied for now: %s", shard, why)
        self._problems[shard] = why

    def _next_to_copy(self) -> Copy | None:
        """Shards are sealed in the order of their ids, so the lowest is needed first."""
        copying = [shard for shard, copy in self.copies.items() if copy.step is Step.COPYING]
        return self.copies[min(copying)] if copying else None

    def _start_copying(self) -> None:
        if self._next_turn is None:
            self._due_at = self._host.runtime.now() + REST_S_MIN
            self._plan_turn()

    def _plan_turn(self) -> None:
        copy, runtime = self._next_to_copy(), self._host.runtime
        self._next_turn = None
        if copy is not None and not self._host.is_stopped:
            # Clients of a sealed shard are waiting, so its copy yields to the event loop but does not rest.
            if copy.parent.machine.seal is not None:
                self._due_at = min(self._due_at, runtime.now())
            self._next_turn = runtime.call_later(max(0.0, self._due_at - runtime.now()), self._take_turn)

    def _take_turn(self) -> None:
        """Copy the slices that are due. A busy event loop runs timers late, and that delay counts as rest."""
        now = self._host.runtime.now
        self._due_at = max(self._due_at, now() - REST_TIMES * TURN_S_MAX)
        while (copy := self._next_to_copy()) is not None and not self._host.is_stopped:
            began_at = now()
            copy.copy_slice()
            worked_s = now() - began_at
            self._due_at += worked_s + max(REST_S_MIN, REST_TIMES * worked_s)
            if self._due_at > now():
                break
        self._plan_turn()

    def close(self) -> None:
        for copy in self.copies.values():
            copy.close()
