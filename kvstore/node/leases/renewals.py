"""Keeps expiry from overtaking the renewals of leases that have arrived at any node.

A renewal reads before it writes, and behind a backlog a read takes long. So each node tells a shard's leader
how old its oldest unfinished renewal is: when one begins, and at every tick until none is left. The leader
expires only what was due before then (`expiry.py`).

A renewal must not hold expiry up while it waits for another shard, which may have lost its majority.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from kvstore import levels
from kvstore.base.runtime.promises import Promise, ends_within
from kvstore.core.wire.peer import Renewing
from kvstore.node.replication.host import Host
from kvstore.node.replication.lag import LAG_S
from kvstore.node.replication.routing.descendants import holders_of
from kvstore.node.replication.routing.router import Router
from kvstore.store.leases.ops import HOME_PREFIX
from kvstore.types import NodeId, ShardId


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
        host.register({Renewing: self._on_notice})

    @contextmanager
    def running(self, lease_ids: Iterable[bytes]) -> Iterator[Callable[[Promise[Any]], None]]:
        """Enter this as soon as a request to renew leases has arrived, once for each home shard. Give the
        function that it yields any work of other shards that the renewal needs. If that is slow, the renewal
        no longer counts."""
        request, homes = object(), {self._router.shard_of(HOME_PREFIX + each) for each in lease_ids}
        if self._host.features.has(levels.EXPIRY_IN_BACKLOGS):
            self._unfinished[request] = homes, self._host.runtime.now()
            for shard in sorted(homes - self._announced):
                self._announced.add(shard)
                self._tell(shard, 0)

        def await_elsewhere(work: Promise[Any]) -> None:
            ends_within(self._host.runtime, work, LAG_S).on_done(end_if_late)

        def end_if_late(in_time: Promise[bool]) -> None:
            if not in_time.result():
                self._unfinished.pop(request, None)

        try:
            yield await_elsewhere
        finally:
            self._unfinished.pop(request, None)

    def oldest_at(self, shard: ShardId, now: float) -> float:
        """On a leader: when the shard's oldest unfinished renewal arrived, or `now` if there is none."""
        notices = (self._notices.get((shard, node)) for node in (self._host.me, *self._host.peers))
        return min((each.arrived_at for each in notices if each is not None), default=now)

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

    def _tell(self, shard: ShardId, age_ms: int | None) -> None:
        if (leader := self._router.leader_node(shard)) is not None:
            self._host.send_control(leader, Renewing(shard, age_ms))

    def _on_notice(self, node: NodeId, notice: Renewing) -> None:
        now = self._host.runtime.now()
        if notice.age_ms is None:
            self._notices.pop((notice.shard, node), None)
        elif notice.shard in self._host.replicas:
            self._notices[notice.shard, node] = _Notice(now - notice.age_ms / 1000, now)
