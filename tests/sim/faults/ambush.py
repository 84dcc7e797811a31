"""Faults that are triggered by a message: a *trap* waits for a kind of message and fires when one is sent.

Random timing seldom hits the instant between a vote and its first use, or between the two phases of a
membership change. The faults that follow are drawn at random, so no trap is tailored to a particular bug.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import (
    CONFIGURATION,
    EMPTY,
    NORMAL,
    AppendReply,
    AppendRequest,
    Entry,
    Heartbeat,
    Message,
    SnapshotOffer,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from kvstore.store.splits.ops import SEAL
from kvstore.store.txn import ops as txn_commands
from kvstore.types import Incarnation, NodeId, ShardId, node_of
from kvstore.wal import Record, ShardCreated
from kvstore.wire import peer

if TYPE_CHECKING:
    from tests.sim.faults.drawn import Faults
    from tests.sim.world.cluster import Process

TRAP_S = 4.0
UNANSWERED = "unanswered"
"""A fault that only traps use: the reply to the trigger message is lost, as are later ones for a moment."""
UNANSWERED_S = (0.2, 1.0)


def _carries(kind: int) -> Callable[[Message], bool]:
    return lambda message: (
        isinstance(message, AppendRequest) and any(entry.kind == kind for entry in message.entries)
    )


MOMENTS: dict[str, Callable[[Message], bool]] = {
    "someone campaigns": lambda message: isinstance(message, VoteRequest),
    "a vote is asked for": lambda message: isinstance(message, VoteRequest) and not message.is_pre_vote,
    "a vote is given": lambda message: (
        isinstance(message, VoteReply) and message.is_granted and not message.is_pre_vote
    ),
    "a term begins": _carries(EMPTY),
    "writes are sent": _carries(NORMAL),
    "members change": _carries(CONFIGURATION),
    "writes are acknowledged": lambda message: isinstance(message, AppendReply) and not message.is_rejected,
    "logs do not match": lambda message: isinstance(message, AppendReply) and message.is_rejected,
    "leadership is handed over": lambda message: isinstance(message, TimeoutNow),
    "a snapshot is offered": lambda message: isinstance(message, SnapshotOffer),
    "a round is opened": lambda message: isinstance(message, Heartbeat) and message.round > 0,
}
TXN_MOMENTS: dict[str, int] = {
    "a prepare is sent": txn_commands.PREPARE,
    "a decision is sent": txn_commands.DECIDE,
    "a vote is asked for again": txn_commands.ASK,
}
"""Trigger moments for the ops that the coordinator of a multi-shard transaction sends."""
MOVE_MOMENTS: dict[str, type] = {
    "a replica is created": peer.CreateReplica,
    "a replica asks whether it is a member": peer.MembershipQuestion,
    "a replica is ended": peer.DestroyReplica,
}
"""Trigger moments for the peer messages that create and destroy replicas."""
SPLIT_MOMENTS = (
    "a copy begins",
    "a seal is sent",
    "a seal is learned",
    "a child is logged",
    "a child is created",
    "a parent is destroyed",
)
"""Trigger moments for the steps of a split. The source is the node that takes the step, and the target is
another voter of the parent."""
_command = msgspec.msgpack.Decoder(list[Any]).decode


def carries_seal(entry: Entry) -> bool:
    """Whether an entry has a command whose op is a seal. A command's first item is its identity."""
    commands = _command(entry.payload)[1:] if entry.kind == NORMAL else ()
    return any(op[0] == SEAL for command in commands for op in command[1:])


_IS_LIKE = MOMENTS | {
    "a seal is sent": lambda message: (
        isinstance(message, AppendRequest) and any(map(carries_seal, message.entries))
    )
}


class Trap(NamedTuple):
    moment: str
    shard: ShardId | None
    """None matches any shard."""
    until: float
    blows: list[tuple[str, str]]
    """The faults to inject, each with its victim: the message's source, its target, or a third node."""
    delay_s: float


class Ambush:
    """At most one trap is set at a time."""

    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.trap: Trap | None = None

    def watch(self, process: Process) -> None:
        """Hook into the outgoing messages of a process."""
        host, router = process.node.host, process.node.router
        post, write, send_control = host._post_raft, router.write, host.send_control

        def watched(replica: Replica, messages: tuple[Message, ...], **more: Any) -> None:
            post(replica, messages, **more)
            if self.trap is not None:
                for message in messages:
                    self._look(replica.shard, message)

        def written(shard: ShardId, command: bytes, *more: Any, **flags: Any) -> Any:
            if self.trap is not None and self.trap.moment in TXN_MOMENTS:
                self._look_at_command(process.name, shard, command)
            return write(shard, command, *more, **flags)

        def sent(node: NodeId, message: Any) -> None:
            send_control(node, message)
            if self.trap is not None and type(message) is MOVE_MOMENTS.get(self.trap.moment):
                trap = self._trap_for(message.shard)
                if trap is not None and node != process.name:
                    self._go_off(trap, message.shard, process.name, node)

        host.send_control = sent  # type: ignore[method-assign]
        host._post_raft = watched  # type: ignore[method-assign]
        router.write = written  # type: ignore[method-assign]
        self._watch_splits(process)

    def _watch_splits(self, process: Process) -> None:
        node = process.node
        fresh_name, persist, remove = node.resources.tablets.fresh_name, node.host.persist, node.host.remove

        def reached(moment: str, parent: ShardId | None) -> None:
            if self.trap is None or self.trap.moment != moment or parent not in node.host.replicas:
                return
            if (trap := self._trap_for(parent)) is not None:
                voters = map(node_of, node.host.replicas[parent].core.configuration.voters)
                others = [name for name in voters if name != process.name] or [process.name]
                self._go_off(trap, parent, process.name, self.faults.rng.choice(others))

        def named(shard: ShardId, incarnation: Incarnation) -> str:
            reached("a copy begins", node.shard_map.parent_of(shard))
            return fresh_name(shard, incarnation)

        def written(records: list[Record], *more: Any, **how: Any) -> None:
            for record in records:
                if isinstance(record, ShardCreated):
                    reached("a child is logged", node.shard_map.parent_of(record.shard))
            persist(records, *more, **how)

        def removed(replica: Replica) -> None:
            if replica.machine.seal is not None:
                reached("a parent is destroyed", replica.shard)
            remove(replica)

        node.resources.tablets.fresh_name = named  # type: ignore[method-assign]
        node.host.persist = written  # type: ignore[method-assign]
        node.host.remove = removed  # type: ignore[method-assign]
        node.router.on_split.append(lambda: reached("a seal is learned", ShardId(node.shard_map.sealed - 1)))
        process.before_add.append(
            lambda child: reached("a child is created", node.shard_map.parent_of(child.shard))
        )

    def set(self, shard: ShardId | None, moment: str | None = None, unanswered_share: float = 0.1) -> None:
        faults, rng = self.faults, self.faults.rng
        moment = moment or rng.choice((*MOMENTS, *TXN_MOMENTS))
        if rng.random() < unanswered_share:
            blows = [(UNANSWERED, "target")]
        else:
            victims = ("source", "source", "target", "target", "third")
            blows = [
                (rng.choice(tuple(faults.blows)), rng.choice(victims))
                for _ in range(rng.choice((1, 2, 2, 3)))
            ]
        delay_s = rng.choice((0.0001, 0.0001, 0.001, 0.004, 0.03, 0.3))
        self.trap = Trap(moment, shard, faults.world.now + TRAP_S, blows, delay_s)

    def _trap_for(self, shard: ShardId) -> Trap | None:
        trap, faults = self.trap, self.faults
        if trap is None or (trap.shard is not None and shard != trap.shard):
            return None
        if faults.is_healing or faults.world.now > trap.until:
            self.trap = None
        return self.trap

    def _look(self, shard: ShardId, message: Message) -> None:
        trap = self._trap_for(shard)
        is_like = None if trap is None else _IS_LIKE.get(trap.moment)
        if trap is not None and is_like is not None and is_like(message):
            self._go_off(trap, shard, node_of(message.source), node_of(message.target))

    def _look_at_command(self, coordinator: NodeId, shard: ShardId, command: bytes) -> None:
        trap = self._trap_for(shard)
        code = None if trap is None else TXN_MOMENTS.get(trap.moment)
        leader = self.faults.cluster.leader_of(shard)
        if trap is None or code is None or leader is None or leader.name == coordinator:
            return
        if _command(command)[1][0] == code:
            self._go_off(trap, shard, coordinator, leader.name)

    def _go_off(self, trap: Trap, shard: ShardId, source: NodeId, target: NodeId) -> None:
        self.trap = None
        self.faults.world.after(trap.delay_s, self._spring, trap, shard, source, target)

    def _spring(self, trap: Trap, shard: ShardId, source: NodeId, target: NodeId) -> None:
        faults = self.faults
        if faults.is_healing:
            return
        others = [name for name in faults.cluster.node_ids() if name not in (source, target)]
        victims = {"source": source, "target": target, "third": faults.rng.choice(others or [target])}
        faults.world.note(f"trap: {trap.moment}, {trap.blows} from {source} to {target}")
        faults.cluster.states[f"trap: {trap.moment}"] += 1
        faults.hurry(shard)
        for blow, role in trap.blows:
            faults.count(f"step: {blow}")
            if blow == UNANSWERED:
                faults.cut({(target, source)}, faults.rng.uniform(*UNANSWERED_S))
            else:
                faults.blows[blow](victims[role])
