"""What the API may say about the cluster, gathered from this node and, where asked for, from the others."""

from __future__ import annotations

from collections.abc import Collection, Coroutine
from typing import Any, Final

from kvstore.errors import (
    InvalidArgument,
    KvError,
    NoLeader,
    NotFound,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
from kvstore.node.features import LEVELS
from kvstore.node.health import Check
from kvstore.node.majority_loss.plan import Loss
from kvstore.node.majority_loss.steps import TornKeys
from kvstore.node.meta.cluster_map import (
    JOINING,
    MEMBER,
    DesiredPlacement,
    NodeRecord,
    decode_placement,
    encode,
    placement_key,
)
from kvstore.node.moves.manual import moved
from kvstore.node.moves.progress import Move, moves_of
from kvstore.node.node import Node
from kvstore.node.replication.status import newest_leaders
from kvstore.raft.quorum import majority
from kvstore.runtime.promises import Promise, sleep, spawn
from kvstore.runtime.protocols import Transport
from kvstore.service.cluster_state import (
    AddedNodeRow,
    ClusterRow,
    LostShardRow,
    MoveRow,
    MovingShard,
    NodeRow,
    RebuildRow,
    RecoveryRow,
    ReplicaRow,
    RouteNode,
    RouteRow,
    Routes,
    ShardRow,
    TornRow,
    Trouble,
)
from kvstore.types import META_SHARD, NodeId, ReplicaId, ShardId, incarnation_of, node_of
from kvstore.wire.bodies import RecoverBody
from kvstore.wire.node_bodies import NodeBody
from kvstore.wire.peer import LedShard, SnapshotFetch, StatusReply

DOWN: Final = "down"
"""How a member is shown that does not answer."""
TRANSFER_POLL_S = 0.02
REBUILD_POLL_S = 0.1


class NodeView:
    def __init__(self, node: Node, transport: Transport) -> None:
        self.me = node.me
        self._node = node
        self._host = node.host
        self._transport = transport
        self._config = node.config
        self._map = node.cluster_map

    # ---- routes ----------------------------------------------------------------------------------

    def epoch(self) -> int:
        """It grows with every election that this node has heard of, and with every change of the cluster's
        records: nodes that come or go, replicas that are to move."""
        return self._map.revision + sum(replica.core.term for replica in self._host.replicas.values())

    def feature_level(self) -> int:
        return self._node.features.level

    def leader_of(self, shard: ShardId) -> NodeId | None:
        return self._node.router.leader_node(shard)

    def client_address(self, node: NodeId) -> str | None:
        return self._node.client_address(node)

    def _homes(self, shard: ShardId) -> list[NodeId]:
        replica = self._host.replicas.get(shard)
        if replica is not None and not replica.is_left_out:
            # Two incarnations on one node while one replaces the other; a new replica knows no members yet.
            nodes = {node_of(member): None for member in replica.core.configuration.members()}
            if nodes:
                return list(nodes)
        return list(self._node.router.desired_nodes.get(shard, ()))

    def routes(self) -> Routes:
        rows = []
        for shard in self._node.shard_map.shards:
            start, end = self._node.shard_map.range_of(shard)
            replica = self._host.replicas.get(shard)
            clock_ms = None if replica is None else replica.known_clock_ms
            rows.append(RouteRow(shard, start, end, self.leader_of(shard), self._homes(shard), clock_ms))
        nodes = [
            RouteNode(
                node,
                self.client_address(node) or self._map.nodes[node].client,
                node in self._node.tls_speakers,
            )
            for node in self._map.running()
        ]
        return Routes(self.epoch(), rows, nodes)

    # ---- nodes and shards ------------------------------------------------------------------------

    def _is_up(self, node: NodeId) -> bool:
        """A frozen node keeps its connections: only what it says counts."""
        if node == self.me:
            return True
        heard_at = self._node.heartbeats.heard_at.get(node)
        silence_s = self._config.timeouts.election_ms_max / 1000
        return (
            self._transport.is_connected(node)
            and heard_at is not None
            and self._host.runtime.now() - heard_at < silence_s
        )

    def nodes(self) -> Promise[list[NodeRow]]:
        return spawn(self._nodes())

    async def _nodes(self) -> list[NodeRow]:
        statuses = await self._node.status.ask_all()
        led = newest_leaders(statuses).values()
        return [self._node_row(node, statuses, led) for node in self._map.present()]

    def _node_row(
        self, node: NodeId, statuses: dict[NodeId, StatusReply], led: Collection[LedShard]
    ) -> NodeRow:
        record, address, status = self._map.nodes[node], self._node.address_of(node), statuses.get(node)
        is_up = self._is_up(node)
        release = record.release or None
        if status is not None:
            release = status.release or LEVELS[0].release
        return NodeRow(
            node,
            address.client if address else record.client,
            address.peer if address else record.peer,
            record.host,
            record.zone,
            record.weight,
            is_up,
            release,
            _troubles_of(node, statuses),
            DOWN if record.state == MEMBER and not is_up else record.state,
            sum(node_of(each) == node for shard in led for each in (*shard.voters, *shard.learners)),
            sum(node_of(shard.leader) == node for shard in led),
        )

    def add_node(self, body: NodeBody, deadline: float) -> Promise[AddedNodeRow]:
        return spawn(self._add_node(body, deadline))

    async def _add_node(self, body: NodeBody, deadline: float) -> AddedNodeRow:
        if not self._node.is_ready:
            raise NotReady("this node is no member yet", retry_after=1)
        node, membership = NodeId(body.id), self._node.membership
        command = self._join_command(node)
        if not body.directory:
            needs_token = not self._node.access.is_open
            await membership.expect(node, body.token_sha256 if needs_token else "", deadline)
            return AddedNodeRow(node, JOINING, command, needs_token=needs_token)
        said = NodeRecord(
            body.directory,
            body.peer,
            body.client,
            body.host,
            body.zone,
            body.weight,
            body.release,
            body.feature_level,
            JOINING,
        )
        await membership.admit(node, said, deadline)
        return AddedNodeRow(node, JOINING, command, self._node.welcome())

    def _join_command(self, node: NodeId) -> str:
        tls = self._config.tls
        scheme = "http://" if tls.peer and not tls.client else ""
        command = f"kvstored --join {scheme}{self.client_address(self.me)} --node {node} --data data/{node}"
        return f"{command} --tls certs" if tls.peer or tls.client else command

    def drain_node(self, node: NodeId, deadline: float, *, undo: bool) -> Promise[int]:
        membership = self._node.membership
        if undo:
            return spawn(self._send_away(membership.keep(node, deadline), node))
        return spawn(self._send_away(membership.drain(node, deadline, is_leaving=False), node))

    def remove_node(self, node: NodeId, deadline: float, *, is_dead: bool) -> Promise[int]:
        membership = self._node.membership
        if is_dead:
            return spawn(self._send_away(membership.give_up(node, deadline), node))
        return spawn(self._send_away(membership.drain(node, deadline, is_leaving=True), node))

    async def _send_away(self, change: Coroutine[Any, Any, None], node: NodeId) -> int:
        """How many replicas have still to go."""
        await change
        led = newest_leaders(await self._node.status.ask_all()).values()
        return sum(node_of(each) == node for shard in led for each in (*shard.voters, *shard.learners))

    def cluster(self) -> Promise[ClusterRow]:
        return spawn(self._cluster())

    async def _cluster(self) -> ClusterRow:
        statuses = await self._node.status.ask_all()
        led = newest_leaders(statuses)
        leaderless = [shard for shard in self._node.shard_map.shards if shard not in led]
        names = self._map.running()
        # Who is still joining has nothing that could be missed.
        down = [node for node in names if self._map.nodes[node].state != JOINING and not self._is_up(node)]
        damaged = any(status.damaged for status in statuses.values())
        troubles = [each for node in sorted(statuses) for each in _troubles_of(node, statuses)]
        meta = led.get(META_SHARD)
        is_closed = any(each.name == "restored" for each in troubles)
        is_degraded = down or damaged or troubles or meta is None
        health = "unavailable" if leaderless or is_closed else "degraded" if is_degraded else "ok"
        cluster_id = self._node.boot.identity.cluster_id
        return ClusterRow(
            self._config.cluster,
            cluster_id.hex() if cluster_id else None,
            node_of(meta.leader) if meta else None,
            health,
            leaderless,
            self._config.shards,
            len(names),
            down,
            self._map.settings.replication,
            self.me,
            troubles,
            self._node.features.level,
            {node: statuses[node].supported if node in statuses else None for node in names},
            [
                MovingShard(shard, moves)
                for shard in sorted(led)
                if (moves := self._moves(led[shard], statuses))
            ],
        )

    def upgrade(self, deadline: float) -> Promise[int]:
        return self._node.upgrade.run(deadline)

    def shard_rows(self) -> Promise[list[ShardRow]]:
        return spawn(self._shard_rows())

    async def _shard_rows(self) -> list[ShardRow]:
        statuses = await self._node.status.ask_all()
        led = newest_leaders(statuses)
        shards = (*self._node.shard_map.shards, META_SHARD)
        return [self._shard_row(shard, led.get(shard), statuses) for shard in shards]

    def _shard_row(
        self, shard: ShardId, led: LedShard | None, statuses: dict[NodeId, StatusReply]
    ) -> ShardRow:
        start, end = ("", "") if shard == META_SHARD else self._node.shard_map.range_of(shard)
        if led is None:
            homes = [ReplicaRow(node, "follower") for node in self._homes(shard)]
            return ShardRow(shard, start, end, self.leader_of(shard), 0, homes)
        matches = dict(led.matches)
        rows = []
        for replica in (*led.voters, *led.learners):
            role = "follower"
            if replica == led.leader:
                role = "leader"
            elif _is_out(shard, replica, led, statuses.get(node_of(replica))):
                role = "quarantined"
            elif replica in led.learners:
                role = "learner"
            rows.append(ReplicaRow(node_of(replica), role, matches.get(replica)))
        moves = self._moves(led, statuses)
        return ShardRow(shard, start, end, node_of(led.leader), led.term, rows, led.applied, led.keys, moves)

    def _moves(self, led: LedShard, statuses: dict[NodeId, StatusReply]) -> list[Move]:
        wish = self._map.desired_placements.get(led.shard)
        homes = None if wish is None else wish.nodes
        return moves_of(led, homes, lambda node: _fetched(led.shard, statuses.get(node)))

    # ---- transfer --------------------------------------------------------------------------------

    def transfer(self, shard: ShardId, to: NodeId, deadline: float) -> Promise[None]:
        return spawn(self._transfer(shard, to, deadline))

    async def _transfer(self, shard: ShardId, to: NodeId, deadline: float) -> None:
        if shard not in self._node.shard_map.shards and shard != META_SHARD:
            raise NotFound(f"there is no shard {shard}; expected 0 to {self._config.shards - 1}")
        if to not in self._homes(shard):
            raise InvalidArgument(f"{to} holds no voting replica of shard {shard}: {self._homes(shard)} do")
        while await self._present_leader(shard) != to:
            if self._host.runtime.now() > deadline:
                raise NoLeader(f"shard {shard} was not handed to {to} before the deadline", retry_after=1)
            self._node.ask_transfer(shard, to)
            await sleep(self._host.runtime, TRANSFER_POLL_S)

    async def _present_leader(self, shard: ShardId) -> NodeId | None:
        if self._node.router.local(shard) is None:
            # Without a replica this node hears of no election unless it asks.
            await self._node.status.ask_all()
        return self.leader_of(shard)

    # ---- moves -----------------------------------------------------------------------------------

    def move(self, shard: ShardId, source: NodeId, target: NodeId, deadline: float) -> Promise[MoveRow]:
        return spawn(self._move(shard, source, target, deadline))

    async def _move(self, shard: ShardId, source: NodeId, target: NodeId, deadline: float) -> MoveRow:
        led = newest_leaders(await self._node.status.ask_all()).get(shard)
        if led is None:
            raise NoLeader(f"shard {shard} has no leader that could move it", retry_after=1)
        # The first home is the preferred leader.
        present = tuple(map(node_of, sorted(led.voters, key=lambda voter: voter != led.leader)))
        homes = present

        def wanted(held: bytes | None) -> bytes | None:
            nonlocal homes
            wished = present if held is None else decode_placement(held).nodes
            homes = moved(shard, wished, source, target, self._map.nodes)
            if homes == wished:
                return None
            self._check_majority(led)
            return encode(DesiredPlacement(homes))

        await self._node.meta_records.replace(placement_key(shard), wanted, deadline)
        return MoveRow(shard, source, target, list(homes), {*homes} == {*present})

    def _check_majority(self, led: LedShard) -> None:
        live = [voter for voter in led.voters if self._is_up(node_of(voter))]
        needed = majority(len(led.voters))
        if len(live) < needed:
            raise Unavailable(
                f"{len(live)} of {len(led.voters)} voters of shard {led.shard} live; {needed} are needed",
                retry_after=1,
            )

    # ---- rebuild ---------------------------------------------------------------------------------

    def rebuild(self, shard: ShardId, node: NodeId, deadline: float) -> Promise[RebuildRow]:
        return spawn(self._rebuild(shard, node, deadline))

    async def _rebuild(self, shard: ShardId, node: NodeId, deadline: float) -> RebuildRow:
        """Ask the leader until the new incarnation is seen in its committed configuration: from then on no
        crash can stop it."""
        if shard not in self._node.shard_map.shards and shard != META_SHARD:
            raise NotFound(f"there is no shard {shard}; expected 0 to {self._config.shards - 1}")
        heir: ReplicaId | None = None
        while True:
            failure: KvError = NoLeader(f"shard {shard} has no leader that could rebuild it", retry_after=1)
            statuses = await self._node.status.ask_all()
            led = newest_leaders(statuses).get(shard)
            if led is not None:
                newest = newest_on(node, led)
                if newest in (heir, pending_on(node, led, statuses.get(node))):
                    role = "learner" if newest in led.learners else "follower"
                    return RebuildRow(shard, node, newest, role)
                check_lost(newest, led, statuses.get(node))
                try:
                    heir = await self._node.rebuilds.ask(node_of(led.leader), shard, newest)
                    failure = OutcomeUnknown(f"{heir} was proposed, but is not committed yet")
                except (NoLeader, Overloaded, OutcomeUnknown) as error:
                    failure = error
            if self._host.runtime.now() + REBUILD_POLL_S > deadline:
                raise failure
            await sleep(self._host.runtime, REBUILD_POLL_S)

    # ---- recovery --------------------------------------------------------------------------------

    def recover(self, step: RecoverBody, deadline: float) -> Promise[RecoveryRow]:
        return spawn(self._recover(step, deadline))

    async def _recover(self, step: RecoverBody, deadline: float) -> RecoveryRow:
        recovery, dead = self._node.recovery, sorted(map(NodeId, {*step.dead}))
        if not self._node.is_ready:
            raise NotReady("this node is no member yet", retry_after=1)
        match step.step:
            case "settle":
                torn = await recovery.settle(deadline)
                return RecoveryRow(torn=[_torn_row(each) for each in torn])
            case "open":
                await recovery.open(step.revision, deadline)
                return RecoveryRow()
            case "take":
                plan = await recovery.take(dead, step.revision, deadline)
            case _:
                plan = await recovery.plan(dead, deadline)
        return RecoveryRow([_lost_row(each) for each in plan.losses], plan.unsettled)

    # ---- health ----------------------------------------------------------------------------------

    def liveness(self) -> list[Check]:
        return self._node.health.liveness()

    def readiness(self) -> list[Check]:
        return self._node.health.readiness()

    def facts(self) -> dict[str, Any]:
        return {
            "node": self.me,
            "engine": self._config.storage.engine,
            "shards": self._config.shards,
            "replication": self._map.settings.replication,
        }


def _troubles_of(node: NodeId, statuses: dict[NodeId, StatusReply]) -> list[Trouble]:
    status = statuses.get(node)
    return [] if status is None else [Trouble(node, name, detail) for name, detail in status.troubles]


def _lost_row(loss: Loss) -> LostShardRow:
    copy = loss.copy
    if copy is None:
        return LostShardRow(loss.shard, None, 0, None, [])
    silent_s = None if copy.silent_ms is None else copy.silent_ms / 1000
    aside = [node_of(each.replica) for each in loss.others]
    return LostShardRow(loss.shard, node_of(copy.replica), copy.keys, silent_s, aside)


def _torn_row(each: TornKeys) -> TornRow:
    torn = each.torn
    keys = [key.decode("utf-8", "backslashreplace") for key in each.keys]
    return TornRow(torn.txid.hex(), list(torn.done), torn.lost, keys, any(torn.done.values()))


def _is_out(shard: ShardId, replica: ReplicaId, led: LedShard, status: StatusReply | None) -> bool:
    """Whether its node says that the replica is damaged, or has no trace of it though it should vote."""
    if status is None:
        return False
    is_missing = status.hosted is not None and (shard, replica) not in status.hosted
    return (shard, replica) in status.damaged or (is_missing and replica in led.voters)


def _fetched(shard: ShardId, status: StatusReply | None) -> SnapshotFetch | None:
    fetches = () if status is None else status.fetches
    return next((each for each in fetches if each.shard == shard), None)


def newest_on(node: NodeId, led: LedShard) -> ReplicaId:
    """The newest incarnation of the shard on `node`.

    Raises: InvalidArgument, if the node is no home of the shard."""
    members = [replica for replica in (*led.voters, *led.learners) if node_of(replica) == node]
    if not members:
        homes = sorted({node_of(replica) for replica in (*led.voters, *led.learners)})
        raise InvalidArgument(f"{node} is no home of shard {led.shard}: {', '.join(homes)} are")
    return max(members, key=incarnation_of)


def pending_on(node: NodeId, led: LedShard, status: StatusReply | None) -> ReplicaId | None:
    """The learner that replaces a voter of its node already, unless it was damaged itself meanwhile."""
    newest = newest_on(node, led)
    is_replacing = newest in led.learners and any(node_of(voter) == node for voter in led.voters)
    is_damaged = status is not None and (led.shard, newest) in status.damaged
    return newest if is_replacing and not is_damaged else None


def check_lost(replica: ReplicaId, led: LedShard, status: StatusReply | None) -> None:
    """Only a replica that its own node does not have in service may be replaced.

    Raises: Unavailable, if the node cannot be asked; InvalidArgument, if the replica is healthy."""
    node = node_of(replica)
    if status is None:
        raise Unavailable(f"node {node} does not answer: it must run to be copied to", retry_after=1)
    if status.hosted is None:
        raise Unavailable(f"node {node} is not ready yet", retry_after=1)
    if (led.shard, replica) in status.hosted:
        raise InvalidArgument(f"{node} holds a healthy replica of shard {led.shard}: {replica}")
