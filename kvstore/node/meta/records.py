"""Writes what the cluster keeps of itself in the meta shard (`cluster_map.py`): only over what was read.

Which records may be written yet says the feature level (`features.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from kvstore.errors import KvError
from kvstore.node.features import LEVEL_KEY, SETTINGS_KEY
from kvstore.node.meta.cluster_map import ClusterSettings, NodeRecord, announced_over, encode, node_key
from kvstore.node.replication.router import Router
from kvstore.runtime.promises import gather, spawn
from kvstore.runtime.protocols import Runtime
from kvstore.store import commands
from kvstore.store.kv.ops import Item, PutResult
from kvstore.store.kv.queries import Row, ScanPage
from kvstore.store.results import OK
from kvstore.types import META_SHARD, NodeId

log = logging.getLogger(__name__)

WRITE_S = 2.0
"""For one try. The first answers to a node that starts get lost where the way back to it is not there yet."""
RETRY_S = 0.5


class MetaRecords:
    def __init__(self, router: Router, runtime: Runtime) -> None:
        self._router = router
        self._runtime = runtime
        self._announced: tuple[NodeId, NodeRecord, ClusterSettings, int] | None = None

    async def replace(
        self, key: bytes, wanted: Callable[[bytes | None], bytes | None], deadline: float
    ) -> int:
        """Write what `wanted` makes of the present value, None to leave it; again if somebody came between.
        The revision of the value that is there then, 0: there is none.

        Raises: KvError, if the shard does not answer; whether it was written may then be unknown."""
        while True:
            found = (await self._router.read(META_SHARD, ["get", key, None], "linearizable", deadline)).value
            item = None if found is None else Item(*found)
            revision = 0 if item is None else item.revision
            value = wanted(None if item is None else item.value)
            if value is None:
                return revision
            put = commands.put(key, value, if_revision=revision)
            answer = await self._router.write(META_SHARD, commands.encode(None, [put]), False, deadline)
            if answer.result.results[0][0] == OK:
                return PutResult(*answer.result.results[0]).revision

    async def raise_level(self, level: int, deadline: float) -> None:
        """Raises: as `replace`."""

        def higher(stored: bytes | None) -> bytes | None:
            return b"%d" % level if stored is None or int(stored) < level else None

        await self.replace(LEVEL_KEY, higher, deadline)

    async def keys_below(self, prefixes: Iterable[bytes], limit: int, deadline: float) -> list[bytes]:
        """The first keys of users that begin so, in order, each prefix one that ends with a slash.

        Raises: KvError, if a shard does not answer."""
        options = {"limit": limit, "keys_only": True}
        reads = [
            self._router.read(shard, ["scan", prefix, prefix[:-1] + b"0", options], "linearizable", deadline)
            for prefix in prefixes
            for shard in self._router.shards()
        ]
        answers = await gather(reads)
        return sorted(Row(*row).key for answer in answers for row in ScanPage(*answer.value).rows)[:limit]

    # ---- what this node says -----------------------------------------------------------------------

    def announce(self, node: NodeId, record: NodeRecord, settings: ClusterSettings, level: int) -> None:
        """Keep this node's record, and see to it that what the cluster was founded with is written down: its
        level and settings. Tries until it has succeeded."""
        if self._announced != (node, record, settings, level):
            self._announced = node, record, settings, level
            self._try_to_announce()

    def _try_to_announce(self) -> None:
        announced = self._announced
        assert announced is not None, "there is something to announce"

        async def write() -> None:
            node, record, settings, level = announced
            deadline = self._runtime.now() + WRITE_S
            await self.raise_level(level, deadline)
            await self.replace(
                SETTINGS_KEY, lambda stored: encode(settings) if stored is None else None, deadline
            )
            await self.replace(node_key(node), lambda stored: announced_over(stored, record), deadline)

        def done(error: BaseException | None) -> None:
            if isinstance(error, KvError):
                log.info("this node's record is not written yet: %s", error)
                self._runtime.call_later(RETRY_S, again)
            elif error is not None:
                raise error

        def again() -> None:
            if self._announced is announced:
                self._try_to_announce()

        spawn(write()).on_done(lambda outcome: done(outcome.error))
