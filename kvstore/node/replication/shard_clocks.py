"""Shard clocks on this node: heard from leaders, kept over a restart, told to whoever builds a deadline.

Leaders tell their followers the clock. A follower runs it on by CLOCK_BOOTTIME, so that a new leader goes on
from nearly the right time, and a failover moves deadlines by little. A follower must never be ahead of its
leader: it counts time so slowly that even a quick crystal does not put it there (`FOLLOWED_PACE`).

What a newer leader tells counts even if it is lower. It may have begun with a clock that was a little late,
and has set its deadlines by that one; a replica that missed this and went on from the higher clock would end
them early.

A leader tells the clocks of shards with deadlines in every heartbeat, and all clocks now and then. Every
`LOG_EVERY_S` a node also logs the clocks of its shards with deadlines. If all nodes are lost at once, the
clock goes on from that record: deadlines then move by up to that period and the outage.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from kvstore.node.replication.replica import Replica
from kvstore.types import NodeId, ShardId, Term, node_of
from kvstore.wal import ClockRecord

LOG_EVERY_S: Final = 10.0
SEND_ALL_EVERY: Final = 10
"""One in so many heartbeats carries the clocks of all shards led here, with and without deadlines."""
HEARD_FOR_S: Final = 60.0
"""How long this node runs on a clock that it was told, for a shard that is led elsewhere. The shard's clock
stands still while it has no leader, so an older estimate could be ahead."""

Clocks = tuple[tuple[ShardId, int, Term], ...]


class ShardClocks:
    """Of the `replicas` on this node. `write_down` puts records into the node's log."""

    def __init__(
        self,
        now: Callable[[], float],
        replicas: Mapping[ShardId, Replica],
        write_down: Callable[[Sequence[ClockRecord]], None],
    ) -> None:
        self._now = now
        self._replicas = replicas
        self._write_down = write_down
        self._logged_at = now()
        self._heard: dict[ShardId, tuple[int, float]] = {}
        """The newest clock that a leader told, and when."""

    def restore(self, clocks: Mapping[ShardId, int]) -> None:
        """Take over what an earlier life of this node has logged."""
        now = self._now()
        for shard, clock_ms in clocks.items():
            replica = self._replicas.get(shard)
            if replica is not None:
                replica.restore_clock(clock_ms, now)

    def hear(self, shard: ShardId, clock_ms: int, term: Term | None = None) -> None:
        """The leader of `term`, or who has an answer of some leader, says that the shard's clock is this."""
        now = self._now()
        self._heard[shard] = (clock_ms, now)
        replica = self._replicas.get(shard)
        if replica is not None and term is not None:
            replica.hear_clock(clock_ms, term, now)

    def of(self, shard: ShardId) -> int | None:
        """The shard's clock (ms) by what is known here, or None. Never ahead of it, unless the shard had no
        leader for a while."""
        now = self._now()
        replica = self._replicas.get(shard)
        if replica is not None and replica.led_term is not None:
            return replica.stamp_ms(now)
        heard_ms, heard_at = self._heard.get(shard, (0, -HEARD_FOR_S))
        age_s = now - heard_at
        return None if age_s >= HEARD_FOR_S else heard_ms + int(age_s * 1000)

    def to_send(self, number: int) -> dict[NodeId, list[tuple[ShardId, int, Term]]]:
        """The clocks that heartbeat `number` tells each node."""
        now = self._now()
        sends_all = number % SEND_ALL_EVERY == 0
        by_node: dict[NodeId, list[tuple[ShardId, int, Term]]] = {}
        for shard, replica in self._replicas.items():
            if replica.led_term is None or not (sends_all or replica.machine.next_deadline_ms is not None):
                continue
            line = (shard, replica.stamp_ms(now), replica.led_term)
            for member in replica.core.configuration.members():
                if member != replica.me:
                    by_node.setdefault(node_of(member), []).append(line)
        return by_node

    def sweep(self) -> None:
        """Each tick: log the clocks of shards with deadlines, if it is time again."""
        now = self._now()
        if now - self._logged_at < LOG_EVERY_S:
            return
        self._logged_at = now
        clocks = tuple(
            (shard, replica.stamp_ms(now))
            for shard, replica in sorted(self._replicas.items())
            if replica.machine.next_deadline_ms is not None
        )
        if clocks:
            self._write_down([ClockRecord(clocks)])
