"""The balancer: spreads replicas and leaders over the nodes. It is active on the leader of the meta shard.

Each check collects the status of all nodes, computes a plan (`kvstore.placement`) and changes the desired
placement of a few shards. A new leader of the meta shard continues from the records and Raft configurations.
Only the timers for silent nodes and lost replicas restart, so a leader change can delay a replacement.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from kvstore.config.settings import PlacementSettings
from kvstore.errors import KvError
from kvstore.node.meta.cluster_map import (
    DEAD,
    DRAINING,
    MEMBER,
    ClusterMap,
    DesiredPlacement,
    decode_placement,
    encode,
    placement_key,
)
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.host import Host
from kvstore.node.replication.status import Status, newest_leaders
from kvstore.placement import Member, Placement, ShardMap, plan_placement
from kvstore.placement.balancer import (
    BalancerSteps,
    Observation,
    ObservedShard,
    is_moving,
    next_steps,
    next_transfer,
    starting_map,
)
from kvstore.runtime.promises import Promise, spawn
from kvstore.types import META_SHARD, NodeId, ReplicaId, ShardId, Term, node_of
from kvstore.wire.peer import LedShard, StatusReply

log = logging.getLogger(__name__)

CHECK_S: Final = 1.0
IDLE_CHECK_S: Final = 5.0
"""Interval between checks while there is nothing to do."""
GAP_S: Final = 10.0
"""At most this much time between two checks is added to a node's silence. A longer gap means that this node
was suspended, not that the other node failed."""
WRITE_S: Final = 5.0
WAITING_SHOWN: Final = 3

_Inputs = tuple[tuple[Member, ...], Placement, int, int]


class Balancer:
    def __init__(
        self,
        cluster_map: ClusterMap,
        host: Host,
        status: Status,
        records: MetaRecords,
        shard_map: ShardMap,
        desired: Callable[[], Mapping[ShardId, tuple[NodeId, ...]]],
        hand_over: Callable[[ShardId, NodeId], None],
        rebuild: Callable[[NodeId, ShardId, ReplicaId], Promise[ReplicaId]],
        settings: PlacementSettings,
    ) -> None:
        """`desired` returns each shard's desired nodes, or its initial nodes if it was never moved. `rebuild`
        asks a shard's leader to replace a lost replica by a new one on the same node."""
        self._map = cluster_map
        self._host = host
        self._status = status
        self._records = records
        self._shard_map = shard_map
        self._homes = desired
        self._hand_over = hand_over
        self._rebuild = rebuild
        self._settings = settings
        self._reset()

    def _reset(self) -> None:
        self._term: Term | None = None
        """The term in which this node leads the meta shard, or None if it is not the leader."""
        self._silent_s: dict[NodeId, float] = {}
        self._lost_s: dict[tuple[ShardId, ReplicaId], float] = {}
        self._observed_at = self._host.runtime.now()
        self._handed_over: dict[ShardId, float] = {}
        self._last_leaders: dict[ShardId, NodeId] = {}
        """The last observed leader of each shard, kept because a shard has no leader during a transfer."""
        self._planned: tuple[_Inputs, Placement] | None = None
        self._steps = BalancerSteps({}, 0, 0, ())

    def start(self) -> None:
        self._host.runtime.call_later(CHECK_S, self._check)

    def waits_for(self) -> str:
        """Describe for operators what blocks moves. Empty unless this node leads the meta shard."""
        waiting = self._steps.waiting
        more = f"; {len(waiting) - WAITING_SHOWN} more" if len(waiting) > WAITING_SHOWN else ""
        return "; ".join(waiting[:WAITING_SHOWN]) + more

    def _check(self) -> None:
        if self._host.is_stopped:
            return
        meta = self._host.replicas.get(META_SHARD)
        term = None if meta is None else meta.led_term
        if term != self._term:
            self._reset()
            self._term = term
        if term is None or not self._host.features.may_move or not self._settings.moves_max:
            self._host.runtime.call_later(CHECK_S, self._check)
        else:
            spawn(self._balance(term)).on_done(self._checked)

    def _checked(self, done: Promise[bool]) -> None:
        if done.error is not None and not isinstance(done.error, KvError):
            raise done.error
        is_busy = done.error is not None or done.result()
        self._host.runtime.call_later(CHECK_S if is_busy else IDLE_CHECK_S, self._check)

    async def _balance(self, term: Term) -> bool:
        """Take the next steps, and return whether more may soon follow.

        Raises: KvError; the next check tries again."""
        observed = self._observe(await self._status.ask_all())
        desired_placements = dict(self._map.desired_placements)
        plan = await self._plan(observed)
        if not self._leads(term):
            return False
        steps = next_steps(
            observed, plan, replication=self._map.settings.replication, moves_max=self._settings.moves_max
        )
        self._log_steps(steps)
        for shard, desired in steps.desired.items():
            deadline = self._host.runtime.now() + WRITE_S
            wanted = partial(_new_record, before=desired_placements.get(shard), desired=desired)
            await self._records.replace(placement_key(shard), wanted, deadline)
            if not self._leads(term):
                return False
        has_handed_over = self._spread_leaders(observed, plan)
        await self._rebuild_lost(observed, steps)
        return bool(steps.under_way or steps.to_come or steps.desired or has_handed_over or self._lost_s)

    def _leads(self, term: Term) -> bool:
        meta = self._host.replicas.get(META_SHARD)
        return meta is not None and meta.led_term == term

    # ---- observing -------------------------------------------------------------------------------

    def _observe(self, statuses: Mapping[NodeId, StatusReply]) -> Observation:
        now, settings = self._host.runtime.now(), self._settings
        passed_s, self._observed_at = min(now - self._observed_at, GAP_S), now
        members, silent = [], set()
        # A member counts as silent only if no answering node reaches it: the problem may be our own link.
        present = statuses.keys() | {node for status in statuses.values() for node in status.reached}
        for node, record in sorted(self._map.nodes.items()):
            if record.state not in (MEMBER, DRAINING, DEAD):
                continue
            silent_s = 0.0 if node in present else self._silent_s.get(node, 0.0) + passed_s
            self._silent_s[node] = silent_s
            if silent_s >= settings.down_s:
                silent.add(node)
            is_leaving = record.state != MEMBER or silent_s >= settings.replace_s
            members.append(Member(node, record.host, record.zone, record.weight, is_leaving))
        led = newest_leaders(statuses)
        lost = {(shard, voter) for shard in led for voter in _lost(led[shard], statuses)}
        self._lost_s = {each: self._lost_s.get(each, -passed_s) + passed_s for each in lost}
        groups = {shard: _group(each, statuses) for shard, each in led.items()}
        return Observation(tuple(members), frozenset(silent), dict(self._homes()), groups)

    async def _plan(self, observed: Observation) -> Placement:
        settings = self._map.settings
        inputs = (observed.members, starting_map(observed), settings.replication, settings.virtual_nodes)
        if self._planned is not None and self._planned[0] == inputs:
            return self._planned[1]
        members, start, replication, virtual_nodes = inputs
        planned: Promise[Placement] = Promise()

        def done(plan: Placement, error: BaseException | None) -> None:
            if error is not None:
                planned.fail(error)
            else:
                planned.resolve(plan)

        work = partial(
            plan_placement,
            self._shard_map,
            members,
            replication=replication,
            virtual_nodes=virtual_nodes,
            current=start,
        )
        self._host.runtime.in_thread(work, done, lane="plan")
        plan = await planned
        self._planned = inputs, plan
        return plan

    # ---- acting ----------------------------------------------------------------------------------

    async def _rebuild_lost(self, observed: Observation, steps: BalancerSteps) -> None:
        """Rebuild replicas that have been out of service for `replace_s`, the same delay as for silent nodes.
        Until then an operator can fix the cause."""
        count = self._settings.moves_max - steps.under_way - len(steps.desired)
        for (shard, lost), lost_s in sorted(self._lost_s.items()):
            is_at_rest = shard not in steps.desired and not is_moving(shard, observed)
            if count > 0 and lost_s >= self._settings.replace_s and is_at_rest:
                count -= 1
                try:
                    await self._rebuild(observed.groups[shard].leader, shard, lost)
                except KvError as error:
                    log.info("shard=%d replica=%s cannot be rebuilt yet: %s", shard, lost, error)

    def _log_steps(self, steps: BalancerSteps) -> None:
        before, self._steps = self._steps, steps
        if (steps.under_way, steps.to_come) != (before.under_way, before.to_come):
            log.info("%d replicas are moving, %d more moves are planned", steps.under_way, steps.to_come)
        for reason in steps.waiting:
            if reason not in before.waiting:
                log.warning("%s", reason)

    def _spread_leaders(self, observed: Observation, plan: Placement) -> bool:
        now, rest_s = self._host.runtime.now(), self._settings.transfer_s
        self._handed_over = {shard: at for shard, at in self._handed_over.items() if now - at < rest_s}
        for shard, group in observed.groups.items():
            before = self._last_leaders.get(shard, group.leader)
            if before != group.leader and before in group.live:
                # The old leader is alive, so an operator may have asked for this transfer: do not undo it.
                self._handed_over.setdefault(shard, now)
        self._last_leaders |= {shard: group.leader for shard, group in observed.groups.items()}
        transfer = next_transfer(observed, plan, self._handed_over)
        if transfer is None:
            return False
        shard, target = transfer
        self._handed_over[shard] = now
        log.info("shard=%d leadership is transferred to %s to balance the leaders", shard, target)
        self._hand_over(shard, target)
        return True


def _group(led: LedShard, statuses: Mapping[NodeId, StatusReply]) -> ObservedShard:
    def is_live(voter: ReplicaId) -> bool:
        status = statuses.get(node_of(voter))
        return status is not None and (led.shard, voter) in (status.hosted or ())

    return ObservedShard(
        node_of(led.leader),
        tuple(dict.fromkeys(map(node_of, led.voters))),
        tuple(map(node_of, led.learners)),
        frozenset(node_of(voter) for voter in led.voters if is_live(voter)),
    )


def _lost(led: LedShard, statuses: Mapping[NodeId, StatusReply]) -> list[ReplicaId]:
    """Return the voters whose node answers but reports that the replica is not in service."""
    hosted = {node: status.hosted for node, status in statuses.items()}
    return [
        voter
        for voter in led.voters
        if (own := hosted.get(node_of(voter))) is not None and (led.shard, voter) not in own
    ]


def _new_record(
    stored: bytes | None, *, before: DesiredPlacement | None, desired: tuple[NodeId, ...]
) -> bytes | None:
    """Encode the new desired placement, or return None if the stored one no longer equals `before`."""
    return (
        encode(DesiredPlacement(desired))
        if (None if stored is None else decode_placement(stored)) == before
        else None
    )
