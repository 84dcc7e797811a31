"""Handles requests to add, drain or remove a node.

Each request only changes the node's record. The balancer then moves the replicas, and `removals.py` marks the
node as removed once no shard's configuration includes it. A main node's record also counts for the machine's
extra nodes (`ClusterMap.effective`).
"""

from typing import Final

from msgspec.structs import replace

from kvstore.base.runtime.promises import sleep
from kvstore.errors import InvalidArgument, NodeRefused, NotFound
from kvstore.node.features import release_for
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
from kvstore.node.meta.observation import living_shards
from kvstore.node.meta.records import MetaRecords
from kvstore.node.meta.removals import lost_without
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.status import Status, newest_leaders
from kvstore.types import NodeId, is_extra, machine_of
from kvstore.wire.peer import StatusReply

LOST_SHOWN: Final = 5
ELECTION_POLL_S: Final = 0.1


class Membership:
    """Changes node records in the meta shard."""

    def __init__(
        self, cluster_map: ClusterMap, host: Host, router: Router, records: MetaRecords, status: Status
    ) -> None:
        self._map = cluster_map
        self._runtime = host.runtime
        self._features = host.features
        self._router = router
        self._records = records
        self._status = status

    async def expect(self, node: NodeId, token_sha256: str, deadline: float) -> None:
        """Reserve the id of a node that will start later. Until then, another call replaces its join token.

        Raises: NodeRefused, if the id is or was in use; NoLeader, OutcomeUnknown."""
        expected = NodeRecord("", "", "", "", "", 1.0, "", 0, JOINING, token_sha256=token_sha256)

        def wanted(stored: bytes | None) -> bytes | None:
            record = self._held(node, stored)
            if record is None or is_expected(record):
                return None if record == expected else encode(expected)
            raise _refusal(node, record)

        await self._records.replace(node_key(node), wanted, deadline)

    async def admit(self, node: NodeId, reported: NodeRecord, deadline: float) -> None:
        """Bind the node id to the data directory in `reported`. A retry with the same directory is harmless.

        Raises: as `expect`; InvalidArgument, if an address belongs to another node."""
        if reported.feature_level < self._features.level:
            raise NodeRefused(
                f"node {node} runs release {reported.release}, and the cluster is at feature level "
                f"{self._features.level}: run {release_for(self._features.level)} there"
            )

        def wanted(stored: bytes | None) -> bytes | None:
            record = self._held(node, stored)
            if record is None or is_expected(record):
                self._check_addresses(node, reported)
                # Keep the join token until the node runs: it must be able to retry if the answer is lost.
                return encode(
                    reported if record is None else replace(reported, token_sha256=record.token_sha256)
                )
            if record.directory == reported.directory and record.state != REMOVED:
                return None
            raise _refusal(node, record)

        await self._records.replace(node_key(node), wanted, deadline)

    async def drain(self, node: NodeId, deadline: float, *, is_leaving: bool) -> None:
        """Request that all replicas move off a node. With `is_leaving`, the node is removed afterwards.

        Raises: NodeRefused, if too few nodes would remain; NotFound; NoLeader, OutcomeUnknown."""
        self.check_enough_without(node)
        await self._change(node, DRAINING, deadline, is_leaving=is_leaving)

    def check_enough_without(self, node: NodeId) -> None:
        needed = self._map.settings.replication
        others = [
            each
            for each in self._map.running()
            if self._map.nodes[each].state in (MEMBER, JOINING) and each != node and not is_extra(each)
        ]
        record = self._map.nodes.get(node)
        if len(others) < needed and record is not None and not is_expected(record) and not is_extra(node):
            raise NodeRefused(
                f"{needed} replicas of each shard need {needed} nodes without {node}, and there are "
                f"{len(others)} ({', '.join(others)}): add a node first"
            )

    async def keep(self, node: NodeId, deadline: float) -> None:
        """Cancel a drain or an unfinished removal. The node gets its share of the replicas again.

        Raises: as `drain`. NodeRefused means that `node` is an extra node whose drain cannot be cancelled on
        its own."""
        machine = machine_of(node)
        if node != machine and (record := await self._current(node, deadline)):
            main = await self._current(machine, deadline)
            if main is not None and main.state not in (JOINING, MEMBER):
                raise NodeRefused(f"the whole machine {machine} is {main.state}: name {machine}, not {node}")
            if record.is_leaving or record.state == REMOVED:
                raise NodeRefused(
                    f"the removal of {node} cannot be undone; {machine} adds a new node if it needs one"
                )
        await self._change(node, MEMBER, deadline, is_leaving=False)

    async def give_up(self, node: NodeId, deadline: float) -> None:
        """Declare a node dead. Its replicas are replaced, and then the node is removed.

        Raises: NodeRefused, if the node answers or a shard would be left without a majority; as `drain`."""
        statuses = await self._after_elections(deadline)
        if any(node in (each, machine_of(each)) for each in statuses):
            raise NodeRefused(f"{node} answers, so it can be drained: remove it without declaring it dead")
        if lost := lost_without(node, living_shards(self._router), statuses):
            more = f"; {len(lost) - LOST_SHOWN} more" if len(lost) > LOST_SHOWN else ""
            raise NodeRefused(f"{'; '.join(lost[:LOST_SHOWN])}{more}: start the other nodes first")
        await self._change(node, DEAD, deadline, is_leaving=True)

    async def _after_elections(self, deadline: float) -> dict[NodeId, StatusReply]:
        """Collect the status of all nodes. Wait up to half the remaining time for pending elections."""
        until = (self._runtime.now() + deadline) / 2
        while True:
            statuses = await self._status.ask_all()
            if (
                newest_leaders(statuses).keys() >= {*living_shards(self._router)}
                or self._runtime.now() >= until
            ):
                return statuses
            await sleep(self._runtime, ELECTION_POLL_S)

    async def _change(self, node: NodeId, state: str, deadline: float, *, is_leaving: bool) -> None:
        def wanted(stored: bytes | None) -> bytes | None:
            record = self._held(node, stored)
            if record is None:
                raise NotFound(f"there is no node {node}; the members are: {', '.join(self._map.present())}")
            if record.state == REMOVED:
                return None
            if is_expected(record):
                # The node never started, so it has no replicas to move.
                return encode(replace(record, state=REMOVED)) if is_leaving else None
            changed = replace(record, state=state, is_leaving=is_leaving)
            return None if changed == record else encode(changed)

        await self._records.replace(node_key(node), wanted, deadline)

    async def _current(self, node: NodeId, deadline: float) -> NodeRecord | None:
        return self._held(node, await self._records.get(node_key(node), deadline))

    def _held(self, node: NodeId, stored: bytes | None) -> NodeRecord | None:
        """Decode the stored record. Fall back to the map, because a founder may have no record yet."""
        return self._map.nodes.get(node) if stored is None else decode_node(stored)

    def _check_addresses(self, node: NodeId, reported: NodeRecord) -> None:
        for other in self._map.running():
            record = self._map.nodes[other]
            if record.state == DEAD or is_extra(other) or is_extra(node):
                continue  # a new node may reuse the addresses of a dead node, and extra nodes share theirs
            taken = {reported.peer, reported.client} & {record.peer, record.client}
            if other != node and taken:
                raise InvalidArgument(f"{min(taken)} is an address of {other}: expected free ones for {node}")


def _refusal(node: NodeId, record: NodeRecord) -> NodeRefused:
    if record.state == REMOVED:
        return NodeRefused(
            f"node {node} was removed from the cluster, and its id cannot be reused: choose another"
        )
    return NodeRefused(
        f"the cluster has a node {node}, with another data directory. That node may have voted, so no other "
        "directory may replace it: start it with its own directory, or choose another id"
    )
