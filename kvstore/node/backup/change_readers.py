"""Tracks the processes that read the change stream (archivers and mirrors), and how far each lags.

The meta shard has their names, so a reader that has died is still known. Their lags are only in memory, so
that an idle cluster writes nothing: the node that gets a change reader's report passes it to all others.
"""

from typing import Final

from kvstore.base.runtime.protocols import Lane
from kvstore.errors import InvalidArgument, NotFound
from kvstore.node.features import CHANGE_READERS_KEY
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.host import Host
from kvstore.types import NodeId
from kvstore.wire.peer import ChangeReaderSeen

CHANGE_READERS_MAX: Final = 16


class ChangeReaders:
    def __init__(self, host: Host, records: MetaRecords, cluster_map: ClusterMap) -> None:
        self._host = host
        self._records = records
        self._map = cluster_map
        self._cut_at: dict[str, float] = {}
        """For each change reader, when its newest cut (the latest consistent state that it can restore) was
        begun, by this node's clock."""
        self._known_at: dict[str, float] = {}
        """When this node learned of each change reader. Without a report, its lag counts from then."""
        host.register({ChangeReaderSeen: self._on_seen})
        cluster_map.on_change.append(self._update)
        self._update()

    @property
    def must_pin(self) -> bool:
        """Whether a report fails if its pins cannot be written. It does not while any node's disk is full,
        because readers must be able to read a cluster that cannot write."""
        return not self._host.full_nodes

    def lags_s(self) -> dict[str, float]:
        now = self._host.runtime.now()
        return {name: now - self._cut_at.get(name, since) for name, since in self._known_at.items()}

    def behind(self, moment: float) -> list[str]:
        """Returns the change readers that may still lack changes from before `moment`, because they have not
        reported storing a later state."""
        return [name for name in self._known_at if self._cut_at.get(name, moment) <= moment]

    async def enrol(self, name: str, deadline: float) -> None:
        """Stores the reader's name in the meta shard. Raises: InvalidArgument if there are too many readers;
        the errors of a write."""

        def with_it(stored: bytes | None) -> bytes | None:
            names = _names(stored)
            if name in names:
                return None
            if len(names) >= CHANGE_READERS_MAX:
                raise InvalidArgument(
                    f"the cluster has {CHANGE_READERS_MAX} followers, which is the most: retire one with "
                    "`kvctl cluster change-readers --retire NAME`"
                )
            return " ".join(sorted([*names, name])).encode()

        if name not in self._known_at:
            await self._records.replace(CHANGE_READERS_KEY, with_it, deadline)

    async def retire(self, name: str, deadline: float) -> None:
        """Removes the reader's name from the meta shard. Raises: NotFound; the errors of a write."""

        def without_it(stored: bytes | None) -> bytes:
            names = _names(stored)
            # Accept a name that only this node knows: the meta shard may have lost it in a recovery.
            if name not in names and name not in self._known_at:
                raise NotFound(f"there is no follower {name!r}; the cluster has {', '.join(names) or 'none'}")
            return " ".join(each for each in names if each != name).encode()

        await self._records.replace(CHANGE_READERS_KEY, without_it, deadline)

    def report(self, name: str, lag_ms: int) -> None:
        seen = ChangeReaderSeen(name, lag_ms)
        self._on_seen(self._host.me, seen)
        for node in self._host.peers:
            self._host.post(node, Lane.CONTROL, seen)

    def _on_seen(self, _node: NodeId, seen: ChangeReaderSeen) -> None:
        if seen.name in self._known_at:
            self._cut_at[seen.name] = self._host.runtime.now() - seen.lag_ms / 1000

    def _update(self) -> None:
        now, names = self._host.runtime.now(), _names(self._map.change_readers)
        self._known_at = {name: self._known_at.get(name, now) for name in names}
        self._cut_at = {name: at for name, at in self._cut_at.items() if name in names}


def _names(record: bytes | None) -> list[str]:
    return (record or b"").decode().split()
