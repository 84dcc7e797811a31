"""Keeps expiry from overtaking the renewals of leases that have arrived at any node.

A renewal reads before it writes, and behind a backlog a read takes long. So each node tells a shard's leader
how old its oldest unfinished renewal is: when one begins, and at every tick until none is left. The leader
expires only what was due before then (`expiry.py`).

A renewal may also wait for another shard, which has lost its majority. That must not stop expiry here. So
while this shard has no backlog, a renewal holds expiry up only for `CALM_S`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from kvstore import levels
from kvstore.core.wire.peer import Renewing
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.descendants import holders_of
from kvstore.node.replication.routing.router import Router
from kvstore.store.leases.ops import HOME_PREFIX
from kvstore.types import NodeId, ShardId, node_of

BACKLOG_S: Final = 0.3
"""An apply delay above this is a backlog. Any follower defers applying for nearly as long."""
CALM_S: Final = 5 * BACKLOG_S
"""A renewal asks its shard up to five times in a row, if its caller's rights must be checked."""


class _Notice(NamedTuple):
    arrived_at: float
    """When the sender's oldest unfinished renewal arrived, by this node's clock."""
    heard_at: float


class Renewals:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        self._unfinished: dict[object, tuple[set[ShardId], float]] = {}
        """The home shards of each request here and the time of its arrival, oldest first."""
        self._announced: set[ShardId] = set()
        self._notices: dict[tuple[ShardId, NodeId], _Notice] = {}
        self._backlog_at: dict[ShardId, float] = {}
        """When a shard with renewals last had a backlog, if that was within `CALM_S`."""
        host.register({Renewing: self._on_notice})

    @contextmanager
    def running(self, lease_ids: Iterable[bytes]) -> Iterator[None]:
        """Enter this as soon as a request to renew these leases has arrived."""
        request, homes = object(), {self._router.shard_of(HOME_PREFIX + each) for each in lease_ids}
        if self._host.features.has(levels.EXPIRY_IN_BACKLOGS):
            self._unfinished[request] = homes, self._host.runtime.now()
            for shard in sorted(homes - self._announced):
                self._announced.add(shard)
                self._tell(shard, 0)
        try:
            yield
        finally:
            self._unfinished.pop(request, None)

    def oldest_at(self, shard: ShardId, now: float) -> float:
        """On a leader: when the shard's oldest unfinished renewal arrived, or `now` if there is none."""
        notices = (self._notices.get((shard, node)) for node in (self._host.me, *self._host.peers))
        oldest = min((each.arrived_at for each in notices if each is not None), default=now)
        return oldest if shard in self._backlog_at else max(oldest, now - CALM_S)

    def sweep(self) -> None:
        """Called on each tick. A node that is lost or hangs holds expiry up only briefly."""
        host, now = self._host, self._host.runtime.now()
        oldest: dict[ShardId, float] = {}
        for homes, arrived_at in self._unfinished.values():
            for home in homes:
                oldest.setdefault(home, arrived_at)
        ages_ms: dict[ShardId, int] = {}
        for home, arrived_at in oldest.items():
            for shard in holders_of(self._router.shard_map, home):
                ages_ms.setdefault(shard, int((now - arrived_at) * 1000))
        for shard in sorted(self._announced | ages_ms.keys()):
            self._tell(shard, ages_ms.get(shard))
        self._announced = set(ages_ms)
        for (shard, node), notice in list(self._notices.items()):
            if now - notice.heard_at > host.settings.lapse_s or not self._router.reaches(node):
                del self._notices[shard, node]
            elif self._delay_s(shard, node) > BACKLOG_S:
                self._backlog_at[shard] = now
        self._backlog_at = {shard: at for shard, at in self._backlog_at.items() if now - at < CALM_S}

    def _delay_s(self, shard: ShardId, node: NodeId) -> float:
        """The apply delay that the renewals of a node meet, there or at this leader."""
        if (replica := self._host.replicas.get(shard)) is None:
            return 0.0
        there = [
            each.apply_delay_s for member, each in replica.core.progress.items() if node_of(member) == node
        ]
        return max([replica.lag.delay_s, *there])

    def _tell(self, shard: ShardId, age_ms: int | None) -> None:
        if (leader := self._router.leader_node(shard)) is not None:
            self._host.send_control(leader, Renewing(shard, age_ms))

    def _on_notice(self, node: NodeId, notice: Renewing) -> None:
        now = self._host.runtime.now()
        if notice.age_ms is None:
            self._notices.pop((notice.shard, node), None)
        elif notice.shard in self._host.replicas:
            self._notices[notice.shard, node] = _Notice(now - notice.age_ms / 1000, now)
