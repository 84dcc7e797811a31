"""Reports, promotes and sets aside this node's *copies*: its surviving replicas of shards without a majority.

One copy becomes the shard's *successor*, a replica with a new id that is the only member of its Raft group.
The successor's database (tablet) is built beside the old one from a checkpoint, the rest of the log, and two
new entries that close the shard to clients and make the successor its only voter. One batch in the node's log
then replaces the old replica by the successor, so a crash leaves exactly one of the two.

The other nodes write their copies, with the rest of the log applied, to `DIR/aside` for the operator. Their
replicas are then removed like any replica that has left its group (`moves/orphans.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvstore.errors import DiskFull, Fatal, KvError, OutcomeUnknown, Unavailable
from kvstore.files import Files, join
from kvstore.node.disk.tablets import Tablets
from kvstore.node.moves.hosting import Hosting
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.raft import membership
from kvstore.raft.messages import CONFIGURATION, NORMAL, Configuration, Entry, HardState, SnapshotMeta
from kvstore.runtime.promises import Promise, gather
from kvstore.runtime.protocols import Transport
from kvstore.store import commands
from kvstore.store.engine.interface import Engine
from kvstore.store.machine import Machine
from kvstore.store.majority_loss.ops import BeginRecovery, EndRecovery
from kvstore.types import LogIndex, NodeId, ReplicaId, ShardId, Term, incarnation_of, node_of
from kvstore.wal import RecoveredReplica, ShardCreated, SnapshotInstalled
from kvstore.wire import peer

log = logging.getLogger(__name__)

ASIDE: Final = "aside"
ANSWER_S: Final = 2.0
ENTRIES_AT_ONCE: Final = 500


class LogTail(NamedTuple):
    """The end of a replica's log when copying began. If the log has changed since, the copy is discarded."""

    last_index: LogIndex
    last_term: Term
    entries: tuple[Entry, ...]
    """The entries that were not applied yet."""


class Copies:
    def __init__(
        self,
        host: Host,
        transport: Transport,
        files: Files,
        data: str,
        tablets: Tablets,
        hosting: Hosting,
        make_machine: Callable[[Engine], Machine],
        lacks_child: Callable[[ShardId], bool],
    ) -> None:
        """`make_machine` is called in a thread, and its machine must share no state with other tablets."""
        self._host = host
        self._transport = transport
        self._files = files
        self._aside = join(data, ASIDE)
        self._tablets = tablets
        self._hosting = hosting
        self._make_machine = make_machine
        self._lacks_child = lacks_child
        self._asked: dict[int, Callable[[NodeId, peer.CopiesReply | peer.CopyTaken], None]] = {}
        self._next_id = 0
        self._under_way: dict[ShardId, list[Callable[[str], None]]] = {}
        """For each shard that is being copied, the callbacks that send the replies."""
        host.register(
            {
                peer.CopiesRequest: self._on_request,
                peer.TakeCopy: self._on_take,
                peer.CopiesReply: self._on_answer,
                peer.CopyTaken: self._on_answer,
            }
        )

    def ask(self, nodes: Sequence[NodeId]) -> Promise[dict[NodeId, tuple[peer.ReplicaCopy, ...]]]:
        """Asks the nodes which copies they have. Nodes that do not answer within `ANSWER_S` are left out."""
        promise: Promise[dict[NodeId, tuple[peer.ReplicaCopy, ...]]] = Promise()
        found: dict[NodeId, tuple[peer.ReplicaCopy, ...]] = {}
        able = [node for node in nodes if node == self._host.me or self._transport.is_connected(node)]

        def finish() -> None:
            self._asked.pop(number, None)
            promise.resolve(found)

        def arrived(node: NodeId, reply: peer.CopiesReply | peer.CopyTaken) -> None:
            assert isinstance(reply, peer.CopiesReply), "reply of the wrong type"
            found[node] = reply.copies
            if len(found) == len(able):
                finish()

        number = self._number(arrived)
        self._host.runtime.call_later(ANSWER_S, finish)
        for node in able:
            self._host.send_control(node, peer.CopiesRequest(number))
        return promise

    def take(
        self, nodes: Sequence[NodeId], shard: ShardId, successor: ReplicaId, revision: int, deadline: float
    ) -> Promise[list[None]]:
        """Orders the node of `successor` to promote its copy, and any other of `nodes` to set its copy aside.
        Fails with Unavailable or OutcomeUnknown; repeating the call is safe."""
        return gather([self._take(node, shard, successor, revision, deadline) for node in nodes])

    def _take(
        self, node: NodeId, shard: ShardId, successor: ReplicaId, revision: int, deadline: float
    ) -> Promise[None]:
        promise: Promise[None] = Promise()

        def give_up() -> None:
            self._asked.pop(number, None)
            promise.fail(OutcomeUnknown(f"{node} has not answered in time; asking again is safe"))

        def arrived(_node: NodeId, reply: peer.CopiesReply | peer.CopyTaken) -> None:
            assert isinstance(reply, peer.CopyTaken), "reply of the wrong type"
            self._asked.pop(number, None)
            timer.cancel()
            if reply.error:
                promise.fail(Unavailable(f"{node}: {reply.error}", retry_after=1))
            else:
                promise.resolve(None)

        number = self._number(arrived)
        timer = self._host.runtime.call_later(max(0.0, deadline - self._host.runtime.now()), give_up)
        self._host.send_control(node, peer.TakeCopy(number, shard, successor, revision))
        return promise

    def _number(self, arrived: Callable[[NodeId, peer.CopiesReply | peer.CopyTaken], None]) -> int:
        self._next_id += 1
        self._asked[self._next_id] = arrived
        return self._next_id

    def _on_answer(self, node: NodeId, reply: peer.CopiesReply | peer.CopyTaken) -> None:
        arrived = self._asked.get(reply.id)
        if arrived is not None:
            arrived(node, reply)

    def _on_request(self, node: NodeId, request: peer.CopiesRequest) -> None:
        copies = tuple(
            self._copy(replica)
            for _, replica in sorted(self._host.replicas.items())
            if replica.core.configuration.voters
        )
        if self._hosting.is_open:
            self._host.send_control(node, peer.CopiesReply(request.id, copies))

    def _copy(self, replica: Replica) -> peer.ReplicaCopy:
        core, machine, now = replica.core, replica.machine, self._host.runtime.now()
        silent_s = 0.0 if core.is_leader else now - replica.heard_at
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
            None if replica.heard_at < 0 else int(silent_s * 1000),
            machine.is_settling,
            machine.seal is not None,
            not self._lacks_child(replica.shard),
        )

    def _on_take(self, node: NodeId, order: peer.TakeCopy) -> None:
        shard, successor = order.shard, order.successor

        def answer(error: str) -> None:
            self._host.send_control(node, peer.CopyTaken(order.id, error[:1000]))

        replica = self._host.replicas.get(shard)
        if replica is None:
            answer(f"there is no copy of shard {shard} in service")
        elif replica.me == successor:
            answer("")
        elif replica.core.hears_leader:
            answer(f"shard {shard} has a leader")
        elif shard in self._under_way:
            self._under_way[shard].append(answer)
        else:
            self._under_way[shard] = [answer]
            if node_of(successor) == self._host.me:
                self._make_successor(replica, successor, order.revision)
            else:
                self._put_aside(replica)

    def _answer(self, shard: ShardId, error: str) -> None:
        if error:
            log.error("shard=%d its copy could not be taken: %s", shard, error)
        for answer in self._under_way.pop(shard):
            answer(error)

    def _make_successor(self, old: Replica, successor: ReplicaId, revision: int) -> None:
        tail, term = _tail_of(old), Term(max(old.core.term, old.core.log.last_term) + 1)
        created = ShardCreated(
            old.shard,
            incarnation_of(successor),
            self._tablets.fresh_name(old.shard, incarnation_of(successor)),
            Configuration(),
        )
        path = self._tablets.path(created.directory)
        last = _last_entries(tail.last_index, term, successor, revision)

        def work() -> SnapshotMeta:
            meta = self._write_out(old.machine, (*tail.entries, *last), path)
            self._files.sync_dir(self._tablets.tablets)
            return meta

        def done(meta: SnapshotMeta | None, error: BaseException | None) -> None:
            if self._host.is_stopped:
                return
            if meta is None or not self._is_unchanged(old, tail):
                self._host.runtime.in_thread(
                    lambda: self._files.remove_tree(path), lambda result, failure: None, lane="store"
                )
                self._answer(old.shard, _error_text(error) or f"shard {old.shard} has gone on meanwhile")
                return
            log.warning("shard=%d goes on as %s alone: its majority is lost", old.shard, successor)
            installed = SnapshotInstalled(created.shard, created.incarnation, created.directory, meta)
            state = HardState(term, None, meta.index)
            found = RecoveredReplica(state, [], installed, created, first=LogIndex(meta.index + 1))
            self._hosting.succeed(old, found, lambda: self._answer(old.shard, ""))

        self._host.runtime.in_thread(work, done, lane="store")

    def _is_unchanged(self, replica: Replica, tail: LogTail) -> bool:
        core = replica.core
        return (
            self._host.replicas.get(replica.shard) is replica
            and (core.last_index, core.log.last_term) == (tail.last_index, tail.last_term)
            and not core.hears_leader
        )

    def _write_out(self, machine: Machine, entries: Sequence[Entry], path: str) -> SnapshotMeta:
        """Creates a tablet at `path` from a checkpoint of `machine` and the entries that it has not
        applied."""
        applied = machine.checkpoint(path).index
        copy = self._make_machine(self._tablets.open_engine(path))
        try:
            missing = [entry for entry in entries if entry.index > applied]
            for first in range(0, len(missing), ENTRIES_AT_ONCE):
                copy.apply(missing[first : first + ENTRIES_AT_ONCE], wants_results=False)
            copy.flush()()
            return copy.snapshot_meta()
        finally:
            copy.close()

    def _put_aside(self, replica: Replica) -> None:
        tail = _tail_of(replica)
        path = join(self._aside, f"{replica.shard}-{replica.incarnation}")

        def work() -> None:
            self._files.mkdirs(self._aside)
            # An interrupted run may have left a partial copy. Deleting it is safe: the replica still exists.
            self._files.remove_tree(path)
            self._write_out(replica.machine, tail.entries, path)
            self._files.sync_dir(self._aside)

        def done(_result: None, error: BaseException | None) -> None:
            if error is None:
                log.warning("shard=%d the copy here is put aside in %s", replica.shard, path)
            self._answer(replica.shard, _error_text(error))

        self._host.runtime.in_thread(work, done, lane="store")


def _tail_of(replica: Replica) -> LogTail:
    core = replica.core
    entries = core.log.between(replica.machine.applied, core.last_index)
    return LogTail(core.last_index, core.log.last_term, entries)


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


def _error_text(error: BaseException | None) -> str:
    if error is None:
        return ""
    if not isinstance(error, KvError | DiskFull | Fatal | OSError):
        raise error
    return str(error) or type(error).__name__
