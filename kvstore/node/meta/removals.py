"""Completes a node's removal: sets its state to "removed" once no shard's configuration includes the node.

This check runs on the leader of the meta shard. The replicas are moved away by the leaders of their shards.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from kvstore.base.runtime.promises import sleep
from kvstore.base.runtime.turns import run_job
from kvstore.errors import KvError
from kvstore.node.meta.cluster_map import DRAINING, REMOVED, ClusterMap, decode_node, encode, node_key
from kvstore.node.meta.observation import living_shards
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.status import Status, newest_leaders
from kvstore.raft import quorum
from kvstore.types import META_SHARD, NodeId, ShardId, node_of
from kvstore.wire.peer import StatusReply

log = logging.getLogger(__name__)

CHECK_S: Final = 1.0
WRITE_S: Final = 5.0


def is_free(node: NodeId, shards: Iterable[ShardId], statuses: Mapping[NodeId, StatusReply]) -> bool:
    """Whether the node can be removed: every shard has a leader and no member on the node, and the node, if
    it answers, reports no replicas."""
    led, own = newest_leaders(statuses), statuses.get(node)
    if own is not None and (own.hosted or own.damaged):
        return False
    return all(
        shard in led and all(node_of(each) != node for each in (*led[shard].voters, *led[shard].learners))
        for shard in shards
    )


def lost_without(
    node: NodeId, shards: Iterable[ShardId], statuses: Mapping[NodeId, StatusReply]
) -> list[str]:
    """Return a message for each shard that has no leader or would lack a live majority without `node`."""
    led, lost = newest_leaders(statuses), []
    for shard in shards:
        name = "meta shard" if shard == META_SHARD else f"shard {shard}"
        if shard not in led:
            lost.append(f"{name} has no leader")
            continue
        voters = led[shard].voters
        living = [each for each in voters if node_of(each) != node and _is_alive(shard, each, statuses)]
        if len(living) < quorum.majority(len(voters)):
            missing = sorted({node_of(each) for each in voters if each not in living})
            lost.append(f"{name} would be without a majority: it lacks {', '.join(missing)}")
    return lost


def _is_alive(shard: ShardId, replica: str, statuses: Mapping[NodeId, StatusReply]) -> bool:
    return any((shard, replica) in (status.hosted or ()) for status in statuses.values())


class Removals:
    def __init__(
        self, cluster_map: ClusterMap, host: Host, router: Router, records: MetaRecords, status: Status
    ) -> None:
        self._map = cluster_map
        self._host = host
        self._shards = partial(living_shards, router)
        self._records = records
        self._status = status

    def start(self) -> None:
        run_job(self._host.runtime, self._check_periodically)

    async def _check_periodically(self) -> None:
        while not self._host.is_stopped:
            await sleep(self._host.runtime, CHECK_S)
            meta, going = self._host.replicas.get(META_SHARD), self._map.going()
            if meta is not None and meta.led_term is not None and going:
                with suppress(KvError):
                    await self._finish(going)

    async def _finish(self, going: list[NodeId]) -> None:
        """Mark the empty nodes among `going` as removed. Raises: KvError; the next check tries again."""
        statuses = await self._status.ask_all()
        for node in going:
            # A main node goes last, because its removal stops the whole machine.
            if self._map.extras_of(node) or not is_free(node, self._shards(), statuses):
                continue
            deadline = self._host.runtime.now() + WRITE_S
            if self._map.nodes[node].is_leaving:
                await self._records.replace(node_key(node), _removed, deadline)
                log.info("node %s is removed", node)
            elif self._map.effective(node).is_leaving:
                # Mark the extra node itself as leaving before the next check removes it. Otherwise the
                # removal of its machine could be cancelled in between, and the node be given replicas again.
                await self._records.replace(node_key(node), _leaving, deadline)


def _leaving(stored: bytes | None) -> bytes | None:
    if stored is None or decode_node(stored).state == REMOVED:
        return None
    return encode(replace(decode_node(stored), state=DRAINING, is_leaving=True))


def _removed(stored: bytes | None) -> bytes | None:
    if stored is None or not decode_node(stored).is_leaving:
        return None
    return encode(replace(decode_node(stored), state=REMOVED, is_leaving=False))
