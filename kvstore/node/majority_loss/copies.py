"""Reports, promotes and sets aside this node's *copies*: its surviving replicas of shards without a majority.

One copy becomes the shard's *successor*, a replica with a new id that is the only member of its Raft group.
The successor's database (tablet) is built beside the old one from a checkpoint, the rest of the log, and two
new entries that close the shard to clients and make the successor its only voter. One batch in the node's log
then replaces the old replica by the successor, so a crash leaves exactly one of the two.

A shard of which no copy is left gets its successor from a copy of its ancestor, which stays as it is.

The other nodes put their copies aside for the operator (`repair/aside.py`). Their replicas are then removed
like any replica that has left its group (`moves/orphans.py`).
"""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.node.disk.tablets import Tablets
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.moves.hosting import Hosting
from kvstore.node.repair.aside import Aside
from kvstore.node.repair.lineage import with_ancestors
from kvstore.node.repair.writing import LogTail, TabletWriter, error_text, tail_of
from kvstore.node.replication.host import Host
from kvstore.node.replication.pending_requests import PendingRequests
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.raft import membership
from kvstore.raft.messages import CONFIGURATION, NORMAL, Configuration, Entry, HardState, SnapshotMeta
from kvstore.store import commands
from kvstore.store.majority_loss.ops import BeginRecovery, EndRecovery
from kvstore.store.splits.copier import FIRST_INDEX
from kvstore.types import LogIndex, NodeId, ReplicaId, ShardId, Term, incarnation_of, node_of
from kvstore.wal import RecoveredReplica, ShardCreated, SnapshotInstalled
from kvstore.wire import peer

log = logging.getLogger(__name__)

ANSWER_S: Final = 2.0


class Copies:
    def __init__(
        self,
        host: Host,
        router: Router,
        cluster_map: ClusterMap,
        tablets: Tablets,
        hosting: Hosting,
        writer: TabletWriter,
        aside: Aside,
        lacks_child: Callable[[ShardId], bool],
        free_bytes: Callable[[], int | None],
    ) -> None:
        self._host = host
        self._router = router
        self._map = cluster_map
        self._tablets = tablets
        self._hosting = hosting
        self._writer = writer
        self._aside = aside
        self._lacks_child = lacks_child
        self._free_bytes = free_bytes
        self._pending = PendingRequests[peer.CopiesReply]()
        self._orders = PendingRequests[peer.CopyTaken]()
        self._under_way: dict[ShardId, list[Callable[[str], None]]] = {}
        """For each shard that is being copied, the callbacks that send the replies."""
        host.register(
            {
                peer.CopiesRequest: self._on_request,
                peer.TakeCopy: self._on_take,
                peer.CopiesReply: self._pending.on_reply,
                peer.CopyTaken: self._orders.on_reply,
            }
        )

    def ask(self, nodes: Sequence[NodeId]) -> Promise[dict[NodeId, peer.CopiesReply]]:
        """Asks the nodes which copies they have. Nodes that do not answer within `ANSWER_S` are left out."""
        found: dict[NodeId, peer.CopiesReply] = {}
        able = [node for node in nodes if self._router.is_connected(node)]
        number, promise = self._pending.collect(able, found)
        self._host.runtime.call_later(ANSWER_S, promise.resolve, found)
        for node in able:
            self._host.send_control(node, peer.CopiesRequest(number))
        if not able:
            promise.resolve(found)
        return promise

    def take(self, nodes: Sequence[NodeId], order: peer.TakeCopy, deadline: float) -> Promise[list[None]]:
        """Orders the node of the successor to promote its copy, and any other of `nodes` to set its copy
        aside. Fails with Unavailable or OutcomeUnknown; repeating the call is safe."""
        return gather([spawn(self._take(node, order, deadline)) for node in nodes])

    async def _take(self, node: NodeId, order: peer.TakeCopy, deadline: float) -> None:
        runtime = self._host.runtime
        silence = OutcomeUnknown(f"{node} has not answered in time; asking again is safe")
        number, answered = self._orders.expect(runtime, max(0.0, deadline - runtime.now()), silence)
        self._host.send_control(node, replace(order, id=number))
        if error := (await answered).error:
            raise Unavailable(f"{node}: {error}", retry_after=1)

    def _on_request(self, node: NodeId, request: peer.CopiesRequest) -> None:
        if not self._hosting.is_open:
            return
        host, cluster_map = self._host, self._map
        replicas = [each for _, each in sorted(host.replicas.items()) if each.core.configuration.voters]
        members = (node_of(member) for each in replicas for member in each.core.configuration.members())
        reply = peer.CopiesReply(
            request.id,
            tuple(map(self._copy, replicas)),
            tuple(sorted({*cluster_map.present(), *host.peers, *members})),
            tuple(filter(cluster_map.has_removed, sorted(cluster_map.nodes))),
            self._router.shard_map.sealed,
            cluster_map.splits.retired_below,
            tuple(sorted(host.damaged_replicas.items())),
            self._free_bytes(),
        )
        host.send_control(node, reply)

    def _copy(self, replica: Replica) -> peer.ReplicaCopy:
        core, machine, now = replica.core, replica.machine, self._host.runtime.now()
        silent_s = 0.0 if core.is_leader else now - replica.freshness.heard_at
        return peer.ReplicaCopy(
            replica.shard,
            replica.me,
            core.configuration.voters,
            core.configuration.outgoing,
            core.configuration.newest,
            core.log.last_term,
            core.last_index,
            machine.key_count,
            core.hears_leader,
            None if replica.freshness.heard_at < 0 else int(silent_s * 1000),
            machine.is_settling,
            machine.seal is not None,
            not self._lacks_child(replica.shard),
            machine.byte_count(),
            replica.disk.unflushed_bytes + core.log.bytes_between(machine.applied, core.last_index),
            replica.is_wrong,
        )

    def _on_take(self, node: NodeId, order: peer.TakeCopy) -> None:
        shard, successor = order.shard, order.successor

        def answer(error: str) -> None:
            self._host.send_control(node, peer.CopyTaken(order.id, error[:1000]))

        hosted = self._host.replicas.get(shard)
        source = hosted if order.ancestor is None else self._host.replicas.get(order.ancestor)
        if hosted is not None and hosted.me == successor:
            answer("")
        elif shard in self._under_way:
            self._under_way[shard].append(answer)
        elif source is None or source.shard not in with_ancestors(self._router.shard_map, shard):
            answer(f"there is no copy of shard {shard} in service")
        elif hosted is not None and hosted.core.hears_leader:
            answer(f"shard {shard} has a leader")
        else:
            self._under_way[shard] = [answer]
            if node_of(successor) == self._host.me:
                self._make_successor(source, order)
            else:
                self._aside.put(source, lambda error: self._answer(shard, error))

    def _answer(self, shard: ShardId, error: str) -> None:
        if error:
            log.error("shard=%d its copy could not be taken: %s", shard, error)
        for answer in self._under_way.pop(shard):
            answer(error)

    def _make_successor(self, source: Replica, order: peer.TakeCopy) -> None:
        shard, incarnation = order.shard, incarnation_of(order.successor)
        old = source if source.shard == shard else None
        tail, term = tail_of(source), Term(max(source.core.term, source.core.log.last_term) + 1)
        end = source.core.last_index, source.core.log.last_term
        name = self._tablets.fresh_name(shard, incarnation)
        last = _last_entries(
            source.core.last_index if old else FIRST_INDEX, term, order.successor, order.revision
        )

        def work() -> SnapshotMeta:
            path = self._tablets.path(name)
            if old is None:
                self._writer.write_part(source, tail, shard, path)
                meta = self._writer.catch_up(path, LogTail((shard, incarnation), range(0), last))
            else:
                meta = self._writer.write_out(
                    old.machine, tail._replace(entries=(*tail.entries, *last)), path
                )
            self._tablets.sync_names()
            return meta

        def done(meta: SnapshotMeta | None, error: BaseException | None) -> None:
            if self._host.is_stopped:
                return
            if meta is None or not self._make_way(shard, old, end):
                self._host.runtime.in_thread(
                    lambda: self._tablets.discard(name), lambda result, failure: None, thread="store"
                )
                self._answer(shard, error_text(error) or f"shard {shard} has gone on meanwhile")
                return
            log.warning("shard=%d goes on as %s alone: its majority is lost", shard, order.successor)
            created = ShardCreated(shard, incarnation, name, Configuration())
            installed = SnapshotInstalled(shard, incarnation, name, meta)
            state = HardState(term, None, meta.index)
            found = RecoveredReplica(state, [], installed, created, first=LogIndex(meta.index + 1))
            self._hosting.succeed(old, found, lambda: self._answer(shard, ""))

        self._host.runtime.in_thread(work, done, thread="store")

    def _make_way(self, shard: ShardId, old: Replica | None, end: tuple[LogIndex, Term]) -> bool:
        """Checks that the successor may replace this node's replica. Returns False if this node's replica has
        changed since copying began, when its log had this `end`."""
        hosted = self._host.replicas.get(shard)
        if hosted is None:
            return old is None
        core = hosted.core
        if old is None and not core.configuration.voters:
            # The hosted replica is a learner that has not got far enough to count as a copy, so put it aside.
            return self._hosting.destroy((shard, hosted.incarnation), puts_aside=True)
        is_unchanged = (core.last_index, core.log.last_term) == end
        return hosted is old and is_unchanged and not core.hears_leader


def _last_entries(
    last_index: LogIndex, term: Term, successor: ReplicaId, revision: int
) -> tuple[Entry, Entry]:
    recovery_id = successor.encode()
    ops: list[commands.Op] = [BeginRecovery(recovery_id)]
    if revision:
        ops.append(EndRecovery(recovery_id, revision))
    alone = Configuration(voters=(successor,), newest=incarnation_of(successor))
    payload = commands.payload(0, [commands.encode(None, [each]) for each in ops])
    return (
        Entry(LogIndex(last_index + 1), term, NORMAL, payload),
        Entry(LogIndex(last_index + 2), term, CONFIGURATION, membership.encode(alone)),
    )
