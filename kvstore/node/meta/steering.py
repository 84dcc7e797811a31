"""The part of the balancer that moves leaderships away from unhealthy nodes and bad links, and into the
preferred zones."""

import logging
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Final

from kvstore.placement import preference, scores
from kvstore.placement.balancer import Observation
from kvstore.types import NodeId, ShardId
from kvstore.wire.peer import StatusReply

log = logging.getLogger(__name__)

TRANSFERS_MAX: Final = 32
"""One check of the balancer moves at most this many leaderships away from unfit nodes."""
RETRY_S: Final = 10.0
"""The pause between two leadership transfers of one shard. It is needed because a failed transfer blocks
writes for an election timeout."""


class Steering:
    def __init__(self, zones: Sequence[str], hand_over: Callable[[ShardId, NodeId], None]) -> None:
        self._zones = zones
        self._hand_over = hand_over
        self._asked_at: dict[ShardId, float] = {}
        self.penalized: set[scores.Symptom] = set()
        self.penalties = scores.Penalties()
        self.shards: set[ShardId] = set()
        """The shards whose leaders the rest of the balancer must leave alone."""
        self.problems: list[str] = []

    def reset(self) -> None:
        """Called when the meta shard changes its leader. The penalties are kept, so that the next leader can
        adopt them."""
        self.penalties.suspected.clear()
        self.penalized.clear()
        self.problems.clear()

    def check(
        self,
        observed: Observation,
        statuses: Mapping[NodeId, StatusReply],
        pinned: Container[ShardId],
        now: float,
    ) -> bool:
        """Score the nodes and ask for leadership transfers. Return whether more transfers may soon follow."""
        in_zones = self._in_zones(observed)
        self._score(statuses, in_zones, now)
        penalized, suspected = self.penalized, self.penalties.suspected.keys()
        self.shards = preference.unequal_shards(observed, penalized, in_zones)
        if unconfirmed := suspected - penalized:
            self.shards |= preference.unequal_shards(observed, penalized | unconfirmed, in_zones)
        self._asked_at = {shard: at for shard, at in self._asked_at.items() if now - at < RETRY_S}
        wanted = preference.transfers(observed, penalized, suspected, in_zones, pinned)
        due = [(shard, target) for shard, target in wanted if shard not in self._asked_at]
        for shard, target in due[:TRANSFERS_MAX]:
            self._asked_at[shard] = now
            log.info("shard=%d leadership is transferred to %s, which is fitter to lead", shard, target)
            self._hand_over(shard, target)
        return bool(due or unconfirmed)

    def _in_zones(self, observed: Observation) -> set[NodeId]:
        known = sorted({each.zone for each in observed.members if each.zone})
        advice = f"expected one of {', '.join(known)}" if known else "set each node's `zone`"
        self.problems = [
            f"placement.leader_zones names {zone!r}, where no node is: {advice}"
            for zone in sorted({*self._zones}.difference(known))
        ]
        inside = {each.node for each in observed.members if each.zone in self._zones}
        return inside or {each.node for each in observed.members}

    def _score(self, statuses: Mapping[NodeId, StatusReply], in_zones: set[NodeId], now: float) -> None:
        vitals = {node: each.vitals for node, each in statuses.items() if each.vitals and each.hosted}
        self.penalties.note(scores.symptoms(vitals, in_zones), now)
        before, self.penalized = self.penalized, self.penalties.in_force(now)
        for kind, nodes in sorted(self.penalized - before):
            log.warning("leaders avoid %s: %s", " and ".join(nodes), kind)
        for kind, nodes in sorted(before - self.penalized):
            log.info("leaders may return to %s after: %s", " and ".join(nodes), kind)
