"""Who comes into the cluster and who goes: what a member does when it is asked to add or remove a node.

All of it is a change of the node's record. Others carry it out: replicas go to new homes, and when no
configuration names the node any more its record says "removed" (`removals.py`).
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from kvstore.errors import InvalidArgument, NodeRefused, NotFound
from kvstore.node.features import Features, release_for
from kvstore.node.meta.cluster_map import (
    DEAD,
    DRAINING,
    JOINING,
    MEMBER,
    REMOVED,
    ClusterMap,
    NodeRecord,
    decode_node,
    encode,
    is_expected,
    node_key,
)
from kvstore.node.meta.records import MetaRecords
from kvstore.node.meta.removals import lost_without
from kvstore.node.replication.status import Status, newest_leaders
from kvstore.runtime.promises import sleep
from kvstore.runtime.protocols import Runtime
from kvstore.types import NodeId, ShardId
from kvstore.wire.peer import StatusReply

LOST_SHOWN: Final = 5
ELECTION_POLL_S: Final = 0.1


class Membership:
    """`shards` are all of them, the meta shard too."""

    def __init__(
        self,
        cluster_map: ClusterMap,
        records: MetaRecords,
        status: Status,
        runtime: Runtime,
        features: Features,
        shards: tuple[ShardId, ...],
    ) -> None:
        self._map = cluster_map
        self._records = records
        self._status = status
        self._runtime = runtime
        self._features = features
        self._shards = shards

    async def expect(self, node: NodeId, token_sha256: str, deadline: float) -> None:
        """Reserve the name for a node that is started later. Asking again until then replaces its join token.

        Raises: NodeRefused, if there is or was such a node; Unsupported, at an earlier feature level;
            NoLeader, OutcomeUnknown.
        """
        expected = NodeRecord("", "", "", "", "", 1.0, "", 0, JOINING, token_sha256=token_sha256)

        def wanted(stored: bytes | None) -> bytes | None:
            record = self._held(node, stored)
            if record is None or is_expected(record):
                return None if record == expected else encode(expected)
            raise _refusal(node, record)

        await self._records.replace(node_key(node), wanted, deadline)

    async def admit(self, node: NodeId, reported: NodeRecord, deadline: float) -> None:
        """Bind the name to the data directory that `reported` names. Asking again with the same one does no
        harm.

        Raises: as `expect`; InvalidArgument, if an address is another node's.
        """
        if reported.feature_level < self._features.level:
            raise NodeRefused(
                f"node {node} runs release {reported.release}, and the cluster is at feature level "
                f"{self._features.level}: run {release_for(self._features.level)} there"
            )

        def wanted(stored: bytes | None) -> bytes | None:
            record = self._held(node, stored)
            if record is None or is_expected(record):
                self._check_addresses(node, reported)
                # The answer may get lost: the token is needed until the node runs.
                return encode(
                    reported if record is None else replace(reported, token_sha256=record.token_sha256)
                )
            if record.directory == reported.directory and record.state != REMOVED:
                return None
            raise _refusal(node, record)

        await self._records.replace(node_key(node), wanted, deadline)

    async def drain(self, node: NodeId, deadline: float, *, is_leaving: bool) -> None:
        """Have all replicas of a node go elsewhere, and the node too if it `is_leaving`.

        Raises: NodeRefused, if the others are too few to take them; NotFound; NoLeader, OutcomeUnknown."""
        needed = self._map.settings.replication
        others = [
            each
            for each in self._map.running()
            if self._map.nodes[each].state in (MEMBER, JOINING) and each != node
        ]
        record = self._map.nodes.get(node)
        if len(others) < needed and record is not None and not is_expected(record):
            raise NodeRefused(
                f"{needed} replicas of each shard need {needed} nodes without {node}, and there are "
                f"{len(others)} ({', '.join(others)}): add a node first"
            )
        await self._change(node, DRAINING, deadline, is_leaving=is_leaving)

    async def keep(self, node: NodeId, deadline: float) -> None:
        """Take back what was asked of a node that is not removed yet: it gets its share again.

        Raises: as `drain`, but for NodeRefused."""
        await self._change(node, MEMBER, deadline, is_leaving=False)

    async def give_up(self, node: NodeId, deadline: float) -> None:
        """A node is gone for good: have its replicas replaced, and remove it after that.

        Raises: NodeRefused, if it answers, or a shard would be left without a majority; as `drain`."""
        statuses = await self._after_elections(deadline)
        if node in statuses:
            raise NodeRefused(f"{node} answers, so that it can be emptied: remove it without giving it up")
        if lost := lost_without(node, self._shards, statuses):
            more = f"; {len(lost) - LOST_SHOWN} more" if len(lost) > LOST_SHOWN else ""
            raise NodeRefused(f"{'; '.join(lost[:LOST_SHOWN])}{more}: start the other nodes first")
        await self._change(node, DEAD, deadline, is_leaving=True)

    async def _after_elections(self, deadline: float) -> dict[NodeId, StatusReply]:
        """Ask all nodes. Shards whose leader has only just gone get half of the time to elect another."""
        until = (self._runtime.now() + deadline) / 2
        while True:
            statuses = await self._status.ask_all()
            if newest_leaders(statuses).keys() >= {*self._shards} or self._runtime.now() >= until:
                return statuses
            await sleep(self._runtime, ELECTION_POLL_S)

    async def _change(self, node: NodeId, state: str, deadline: float, *, is_leaving: bool) -> None:
        def wanted(stored: bytes | None) -> bytes | None:
            record = self._held(node, stored)
            if record is None:
                raise NotFound(f"there is no node {node}: {', '.join(self._map.present())} are")
            if record.state == REMOVED:
                return None
            if is_expected(record):
                # It never had a directory, so that there is nothing to empty.
                return encode(replace(record, state=REMOVED)) if is_leaving else None
            changed = replace(record, state=state, is_leaving=is_leaving)
            return None if changed == record else encode(changed)

        await self._records.replace(node_key(node), wanted, deadline)

    def _held(self, node: NodeId, stored: bytes | None) -> NodeRecord | None:
        """Founders may have no record yet."""
        return self._map.nodes.get(node) if stored is None else decode_node(stored)

    def _check_addresses(self, node: NodeId, reported: NodeRecord) -> None:
        for other in self._map.running():
            record = self._map.nodes[other]
            if record.state == DEAD:
                continue  # a node may come to where one was that is gone for good
            taken = {reported.peer, reported.client} & {record.peer, record.client}
            if other != node and taken:
                raise InvalidArgument(f"{min(taken)} is an address of {other}: expected free ones for {node}")


def _refusal(node: NodeId, record: NodeRecord) -> NodeRefused:
    if record.state == REMOVED:
        return NodeRefused(
            f"node {node} was removed from the cluster, and an id never comes back: take another"
        )
    return NodeRefused(
        f"the cluster has a node {node}, with another data directory. That one may have voted, so that no "
        "other may take its place: start it with its own directory, or take another id"
    )
