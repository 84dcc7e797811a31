"""Brings every operation to a replica that may answer it.

Writes go to the shard's leader, over the peer link if that is another node (hop limit 1). Linearizable
reads are served by any replica once the leader has named a confirmed index (ReadIndex); a node without
a replica of the shard forwards them. A call whose shard has no leader waits here until one is known or
its deadline passes. Only what surely was not proposed, or carries an identity, is ever sent twice.

What other nodes pass on may come from another release: it is checked before anything rests on it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgpack
import msgspec

from kvstore.errors import (
    BY_CODE,
    DiskFull,
    Fatal,
    InvalidArgument,
    KvError,
    OutcomeUnknown,
    Overloaded,
    TooLarge,
    Unavailable,
    WrongRoute,
)
from kvstore.node.replication.calls import Answer, Call, Done, ReadAnswer, Shortcut, Stage
from kvstore.node.replication.host import Host
from kvstore.node.replication.read_indexes import ReadIndexes
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.shard_clocks import ShardClocks
from kvstore.node.replication.waves import Waves
from kvstore.placement import ShardMap
from kvstore.runtime.promises import Promise
from kvstore.runtime.protocols import Lane, Transport
from kvstore.store import commands, queries
from kvstore.store.ops import Packed
from kvstore.store.results import CommandResult
from kvstore.types import NodeId, ShardId, Term, node_of
from kvstore.wire import peer

REMEMBERED_FORWARDS = 8192
"""Forwarded writes whose ids are kept, so that a repeated frame is not a second write."""

WAIT_SLICE_S = 5.0
"""A waiting read waits at most so long at another node before it is sent there again."""
WAIT_SLACK_S = 1.0

LARGE_REPLY_BYTES = 64 << 10
"""A reply of this size gains nothing by sharing a frame. It goes straight to the link, whose queue is
bounded, unlike the outbox."""

DOUBT_S = 1.0
"""Silence after which a node is no longer taken for the leader that it was heard to be."""


class WriteReply(msgspec.Struct, array_like=True):
    """What a ForwardReply carries. A later release may add fields."""

    result: CommandResult
    clock_ms: int


class ReadReply(msgspec.Struct, array_like=True):
    value: Any
    clock_ms: int
    staleness_s: float | None


decode_write = msgspec.msgpack.Decoder(WriteReply).decode
_decode_read = msgspec.msgpack.Decoder(ReadReply).decode
encode_reply = msgspec.msgpack.Encoder().encode


class Forward(msgspec.Struct):
    call: Call
    node: NodeId
    due: float
    """No answer by then means that it will not come."""
    doubt_at: float
    """No answer by then: others had better be asked who leads."""


class Router:
    """See the module."""

    def __init__(
        self,
        host: Host,
        clocks: ShardClocks,
        transport: Transport,
        shard_map: ShardMap,
        waits_max: int = 10_000,
    ) -> None:
        self._host = host
        self._clocks = clocks
        self._transport = transport
        self._now = host.runtime.now
        self.shard_map = shard_map
        self.shard_of: Callable[[bytes], ShardId] = shard_map.shard_of
        self.homes: Mapping[ShardId, tuple[NodeId, ...]] = {}
        """The nodes of each shard, for shards without a replica here."""
        self._hints: dict[ShardId, NodeId] = {}
        self._deposed: dict[ShardId, tuple[NodeId, Term]] = {}
        """Whom a replica here takes for its leader in that term, though the node says that it leads no more.
        The group may have gone on without the replica, which then hears of no other."""
        self._parked: dict[ShardId, list[Call]] = {}
        self._forwards: dict[int, Forward] = {}
        self._waves = Waves(host, self.dispatch)
        self.read_indexes = ReadIndexes(host, transport, self._doubt, self._is_deceived)
        self._seen: OrderedDict[tuple[NodeId, int], None] = OrderedDict()
        """In the order of arrival. The first key of a plain dict is slow to find where many were deleted."""
        self._waits: dict[Call, None] = {}
        """Waiting reads that came in here, from callers and other nodes."""
        self.waits_max = waits_max
        self._next_id = host.runtime.rng.getrandbits(48)
        self.is_read_only = False
        """The disk is nearly full: writes that grow are refused here."""
        self._shortcuts: dict[int, Shortcut] = {}
        """For forwarded commands, by the code of their first op."""
        host.register(
            {
                peer.ForwardWrite: self._on_forward_write,
                peer.ForwardRead: self._on_forward_read,
                peer.ForwardWait: self._on_forward_wait,
                peer.ForwardReply: self._on_forward_reply,
            }
        )

    def add_shortcut(self, op_code: int, shortcut: Shortcut) -> None:
        """Try `shortcut` on commands that other nodes forward and that begin with this op."""
        assert op_code not in self._shortcuts, f"op {op_code} has a shortcut already"
        self._shortcuts[op_code] = shortcut

    def on_unlogged(self, kind: type, handler: Callable[[Any, float, Done], None]) -> None:
        """Pass each forwarded unlogged call (`Shortcut.message`) to `handler(message, deadline, done)`."""

        def on_message(node: NodeId, message: Any) -> None:
            if self._is_first(node, message.id):
                deadline = self._now() + message.timeout_ms / 1000
                handler(message, deadline, self._replier(node, message.id, _read_content))

        self._host.register({kind: on_message})

    # ---- the API's side --------------------------------------------------------------------------

    def shards(self) -> Sequence[ShardId]:
        """Data shards in token order."""
        return self.shard_map.shards

    def write_then(
        self, shard: ShardId, command: bytes, identified: bool, deadline: float, done: Done
    ) -> None:
        """Commit a command; `done(Answer, None)` or `done(None, KvError)`, exactly once."""
        self._waves.admit(Call(shard, command, deadline, done, identified=identified))

    def read_then(
        self,
        shard: ShardId,
        query: Sequence[object],
        consistency: str,
        deadline: float,
        done: Done,
        max_staleness_s: float | None = None,
    ) -> None:
        """Run a query at `consistency` (linearizable, lease, stale); `done(ReadAnswer, None)` or an error."""
        call = Call(shard, query, deadline, done, consistency=consistency)
        if consistency == "stale" and self._serve_stale(call, max_staleness_s):
            return
        self.dispatch(call)

    def write(self, shard: ShardId, command: bytes, identified: bool, deadline: float) -> Promise[Answer]:
        promise: Promise[Answer] = Promise()
        self.write_then(shard, command, identified, deadline, _settle(promise))
        return promise

    def read(
        self,
        shard: ShardId,
        query: Sequence[object],
        consistency: str,
        deadline: float,
        max_staleness_s: float | None = None,
    ) -> Promise[ReadAnswer]:
        promise: Promise[ReadAnswer] = Promise()
        self.read_then(shard, query, consistency, deadline, _settle(promise), max_staleness_s)
        return promise

    def wait_then(
        self, shard: ShardId, query: Sequence[object], wait_until: float, deadline: float, done: Done
    ) -> Call | None:
        """A linearizable read that is answered as soon as its answer is what the query waits for
        (`store.waits`), else at `wait_until` with what is there then. `cancel` takes the call back; None: too
        many wait already, which was answered at once."""
        return self._wait(shard, query, wait_until, deadline, done, is_forwarded=False)

    def _wait(
        self,
        shard: ShardId,
        query: Sequence[object],
        wait_until: float,
        deadline: float,
        done: Done,
        *,
        is_forwarded: bool,
    ) -> Call | None:
        # Feeds are few, at most one for each shard and node, and many depend on each.
        if len(self._waits) >= self.waits_max and query[0] != "changes":
            detail = f"{len(self._waits)} reads wait on this node already"
            done(None, Overloaded(detail, limit="waiting_reads_max", retry_after=1))
            return None

        def answered(answer: object, error: BaseException | None) -> None:
            self._waits.pop(call, None)
            done(answer, error)

        call = Call(
            shard,
            query,
            deadline,
            answered,
            consistency="linearizable",
            is_forwarded=is_forwarded,
            wait_until=wait_until,
        )
        self._waits[call] = None
        self.dispatch(call)
        return call

    def wait(
        self, shard: ShardId, query: Sequence[object], wait_until: float, deadline: float
    ) -> Promise[ReadAnswer]:
        promise: Promise[ReadAnswer] = Promise()
        self.wait_then(shard, query, wait_until, deadline, _settle(promise))
        return promise

    def cancel(self, call: Call) -> None:
        """Nobody waits for this read any more."""
        call.done = None
        self._waits.pop(call, None)
        replica = self._host.replicas.get(call.shard)
        if replica is not None:
            replica.read_waiters.drop(call)

    @property
    def wait_count(self) -> int:
        return len(self._waits)

    def end_waits(self) -> None:
        """This node stops: whoever waits must ask another."""
        self.waits_max = 0
        for call in list(self._waits):
            call.fail(Unavailable("this node stops: ask another", retry_after=0))

    def local(self, shard: ShardId) -> Replica | None:
        """The replica on this node, if its state is worth a read: who is still being copied to has none."""
        replica = self._host.replicas.get(shard)
        return replica if replica is not None and replica.core.is_voter else None

    def led_term(self, shard: ShardId) -> Term | None:
        """The term in which this node leads the shard."""
        replica = self._host.replicas.get(shard)
        return None if replica is None else replica.led_term

    def leads_paused_shard(self) -> bool:
        """Whether a backup holds up new transactions, as far as the shards that are led here can tell."""
        now = self._now()
        return any(
            replica.led_term is not None and replica.machine.intents.is_paused(replica.stamp_ms(now))
            for replica in self._host.replicas.values()
        )

    def leader_node(self, shard: ShardId) -> NodeId | None:
        """The node that leads the shard as far as this one knows."""
        replica = self._member(shard)
        if replica is None:
            return self._hints.get(shard)
        if replica.core.leader is None:
            return None
        if self._is_deceived(replica) and (told := self._hints.get(shard)) not in (None, self._host.me):
            return told
        return node_of(replica.core.leader)

    def _is_deceived(self, replica: Replica) -> bool:
        deposed, core = self._deposed.get(replica.shard), replica.core
        return (
            deposed is not None and core.leader is not None and deposed == (node_of(core.leader), core.term)
        )

    def _doubt(self, shard: ShardId, node: NodeId) -> None:
        """The node says that it does not lead the shard."""
        replica = self._host.replicas.get(shard)
        if replica is not None and replica.core.leader is not None and node_of(replica.core.leader) == node:
            self._deposed[shard] = node, replica.core.term

    def _member(self, shard: ShardId) -> Replica | None:
        """The replica here, if it may hear of the shard's leaders."""
        replica = self._host.replicas.get(shard)
        return None if replica is None or replica.is_left_out else replica

    def clock_of(self, shard: ShardId) -> int | None:
        """The shard's clock (ms) as far as this node can tell, for building deadlines in it."""
        return self._clocks.of(shard)

    def set_read_only(self, is_read_only: bool) -> None:
        self.is_read_only = is_read_only

    # ---- choosing where --------------------------------------------------------------------------

    def dispatch(self, call: Call) -> None:
        """Send a call wherever it can make progress now."""
        if call.is_doubtful and call.shortcut is not None:
            call.payload = call.shortcut.for_resend(call.payload)
        replica = self._host.replicas.get(call.shard)
        if replica is not None and replica.led_term is not None:
            self._at_leader(replica, call)
        elif call.is_forwarded:
            call.fail(WrongRoute("this node does not lead the shard", leader=self.leader_node(call.shard)))
        elif (
            not call.is_write
            and not call.is_unlogged
            and replica is not None
            and replica.core.is_voter
            and not self._is_deceived(replica)
        ):
            replica.reads.new.append(call)
            self._host.mark_dirty(replica)
        else:
            self._forward(call)

    def _at_leader(self, replica: Replica, call: Call) -> None:
        if replica.rests_since is not None:
            self._host.resting.wake(replica)
        if call.is_unlogged:
            if replica.holds_lease(self._now()):
                replica.serve(call)
            else:
                replica.reads.wants_lease = True
                replica.reads.new.append(call)
                self._host.mark_dirty(replica)
        elif call.is_write:
            # What another node passes on was checked when it came.
            if not call.is_forwarded and self._checked_ops(call) is None:
                return
            if self.is_read_only and commands.grows(call.payload):
                call.fail(DiskFull("this node's disk is nearly full: only deletes are accepted"))
                return
            if call.shortcut is None or not self._try_shortcut(replica, call, call.shortcut):
                self._host.propose(replica, call)
        elif call.consistency != "lease" or not self._serve_lease(replica, call):
            replica.reads.wants_lease |= call.consistency == "lease"
            replica.reads.new.append(call)
            self._host.mark_dirty(replica)

    def _checked_ops(self, call: Call) -> list[Packed] | None:
        """None: the write was refused. A malformed one would halt every replica, and one that reads too many
        values would stall them."""
        try:
            ops = commands.check(call.payload)
        except InvalidArgument as error:
            call.fail(InvalidArgument(f"the shard's leader, {self._host.me}, refuses it: {error.detail}"))
            return None
        replica = self._host.replicas.get(call.shard)
        try:
            if replica is not None and replica.led_term is not None:
                replica.machine.check_size(call.payload, ops)
        except TooLarge as error:
            call.fail(error)
            return None
        except Fatal:
            # The apply meets the same damage, and halts the replica.
            pass
        return ops

    def _serve_lease(self, replica: Replica, call: Call) -> bool:
        """Read under the leader lease; checked again after the read, for the process may have slept."""
        if not replica.has_applied_all or not replica.holds_lease(self._now()):
            return False
        if replica.machine.intents.writers_met(call.payload):
            return False
        done, call.done = call.done, None
        assert done is not None, "a lease read that was answered already"
        outcome: list[tuple[ReadAnswer | None, BaseException | None]] = []
        probe = Call(
            call.shard, call.payload, call.deadline, lambda answer, error: outcome.append((answer, error))
        )
        replica.serve(probe)
        if not replica.holds_lease(self._now()):
            call.done = done
            return False
        done(*outcome[0])
        return True

    def _try_shortcut(self, replica: Replica, call: Call, shortcut: Shortcut) -> bool:
        """Answer a command from the applied state, like a lease read. False if it must be proposed."""
        now = self._now()
        if not replica.has_applied_all or not replica.holds_lease(now):
            return False
        clock_ms = max(replica.stamp_ms(now), replica.machine.clock_ms)
        result = shortcut.answer(replica, call.payload, clock_ms)
        if result is None or not replica.holds_lease(self._now()):
            return False
        call.finish(Answer(call.shard, result, clock_ms))
        return True

    def _serve_stale(self, call: Call, max_staleness_s: float | None) -> bool:
        self._host.catch_up(call.shard)
        replica = self.local(call.shard)
        if replica is None:
            return False
        self._host.resting.wake(replica)
        if replica.has_applied_all and replica.holds_lease(self._now()):
            age = 0.0
        elif replica.heard_at < 0:
            return False
        else:
            age = self._now() - replica.heard_at
        if max_staleness_s is not None and age > max_staleness_s:
            return False
        replica.serve(call, staleness_s=age)
        return True

    def _forward(self, call: Call) -> None:
        node = self.leader_node(call.shard)
        if node is None or not self._transport.is_connected(node):
            # What was heard of a leader is as old as the link to it.
            node = self._any_home(call) if self._member(call.shard) is None else None
        if node is None or node == self._host.me:
            self._parked.setdefault(call.shard, []).append(call)
            return
        if not call.is_unlogged and self._host.is_too_early(call):
            return
        number = self._take_id()
        now = self._now()
        timeout_ms = max(1, int((call.deadline - now) * 1000))
        due, doubt_at = call.deadline, now + DOUBT_S
        message: peer.PeerMessage
        if call.wait_until is not None:
            # A forward that got lost is noticed by the end of its slice.
            wait_s = min(call.wait_until - now, WAIT_SLICE_S)
            wait_ms = max(0, int(wait_s * 1000))
            due = doubt_at = min(due, now + wait_s + WAIT_SLACK_S)
            query = msgpack.packb(call.payload)
            message = peer.ForwardWait(number, call.shard, query, wait_ms, timeout_ms)
        elif call.shortcut is not None and call.shortcut.message is not None:
            call.stage = Stage.PROPOSED
            message = call.shortcut.message(number, call.shard, call.payload, timeout_ms)
        elif call.is_write:
            call.stage = Stage.PROPOSED
            message = peer.ForwardWrite(number, call.shard, call.payload, call.identified, timeout_ms)
        else:
            query = msgpack.packb(call.payload)
            message = peer.ForwardRead(number, call.shard, query, call.consistency or "", timeout_ms)
        self._forwards[number] = Forward(call, node, due, doubt_at)
        self._host.post(node, Lane.APPEND, message)

    def _any_home(self, call: Call) -> NodeId | None:
        """A node that may lead the shard or know who does. All that is known of its homes may be old: then
        anybody is asked, but only to read, for a write that gets lost may have happened."""
        homes = self.homes.get(call.shard, ())
        connected = [node for node in homes if self._transport.is_connected(node)]
        if homes and not connected and not call.is_write:
            connected = [node for node in self._host.peers if self._transport.is_connected(node)]
        return self._host.runtime.rng.choice(connected) if connected else None

    def _take_id(self) -> int:
        self._next_id += 1
        return self._next_id

    # ---- forwarded operations --------------------------------------------------------------------

    def _on_forward_write(self, node: NodeId, message: peer.ForwardWrite) -> None:
        # Also where repeating is harmless: "not applied", said of one copy, must hold for the other.
        if not self._is_first(node, message.id):
            return
        deadline = self._now() + message.timeout_ms / 1000
        done = self._replier(node, message.id, lambda answer: WriteReply(answer.result, answer.clock_ms))
        call = Call(
            message.shard,
            message.command,
            deadline,
            done,
            identified=message.identified,
            is_forwarded=True,
        )
        ops = self._checked_ops(call)
        if ops is not None:
            call.shortcut = self._shortcuts.get(ops[0][0]) if ops else None
            self.dispatch(call)

    def _is_first(self, node: NodeId, number: int) -> bool:
        if (node, number) in self._seen:
            return False
        self._seen[node, number] = None
        if len(self._seen) > REMEMBERED_FORWARDS:
            self._seen.popitem(last=False)
        return True

    def _on_forward_read(self, node: NodeId, message: peer.ForwardRead) -> None:
        deadline = self._now() + message.timeout_ms / 1000
        done = self._replier(node, message.id, _read_content)
        query = self._query_of(message.query, done)
        if query is None:
            return
        # A consistency that a later release may have is served as the strongest one.
        call = Call(message.shard, query, deadline, done, consistency=message.consistency, is_forwarded=True)
        if message.consistency == "stale" and self._serve_stale(call, None):
            return
        self.dispatch(call)

    def _on_forward_wait(self, node: NodeId, message: peer.ForwardWait) -> None:
        now = self._now()
        done = self._replier(node, message.id, _read_content)
        query = self._query_of(message.query, done)
        if query is None:
            return
        if not queries.may_wait(query):
            done(None, InvalidArgument(f"{self._host.me} cannot wait for the answer of {query[0]!r}"))
            return
        wait_until, deadline = now + message.wait_ms / 1000, now + message.timeout_ms / 1000
        self._wait(message.shard, query, wait_until, deadline, done, is_forwarded=True)

    def _query_of(self, packed: bytes, done: Done) -> list[Any] | None:
        """What another node wants to read; None: it was answered that this one cannot."""
        try:
            return queries.decode(packed)
        except InvalidArgument as error:
            done(None, InvalidArgument(f"{self._host.me} refuses it: {error.detail}"))
            return None

    def _replier(self, node: NodeId, number: int, pack: Callable[..., object]) -> Done:
        def done(answer: object, error: BaseException | None) -> None:
            if error is None:
                reply = peer.ForwardReply(number, None, {}, encode_reply(pack(answer)))
            elif isinstance(error, KvError):
                fields = {"detail": error.detail, **error.fields}
                reply = peer.ForwardReply(number, error.code, fields, b"")
            else:
                raise error
            if len(reply.payload) < LARGE_REPLY_BYTES or self._host.is_stopped:
                self._host.post(node, Lane.APPEND, reply)
            else:
                self._host.frames.send(node, Lane.APPEND, [reply])

        return done

    def _on_forward_reply(self, node: NodeId, reply: peer.ForwardReply) -> None:
        forward = self._forwards.pop(reply.id, None)
        if forward is None:
            return
        call = forward.call
        if reply.error is None:
            if call.consistency != "stale":
                self._learn_leader(call.shard, forward.node)
            self._take_answer(call, reply.payload)
        elif reply.error == WrongRoute.code:
            call.stage = Stage.WAITING
            self._doubt(call.shard, forward.node)
            self._learn_leader(call.shard, reply.fields.get("leader"))
            self._parked.setdefault(call.shard, []).append(call)
        else:
            fields = dict(reply.fields)
            detail = str(fields.pop("detail", ""))
            unknown = OutcomeUnknown if call.is_write else Unavailable
            call.fail(BY_CODE.get(reply.error, unknown)(detail, **fields))

    def _take_answer(self, call: Call, payload: bytes) -> None:
        """What another node has answered to a forwarded operation.

        Raises: PeerProtocolError, once the call has ended, if that is no answer."""
        try:
            is_write = call.is_write and not call.is_unlogged
            reply = decode_write(payload) if is_write else _decode_read(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            what = OutcomeUnknown if call.is_write else Unavailable
            call.fail(what("another node's answer could not be read"))
            raise peer.PeerProtocolError(f"malformed answer: {error}") from error
        self._clocks.hear(call.shard, reply.clock_ms)
        if isinstance(reply, WriteReply):
            call.finish(Answer(call.shard, reply.result, reply.clock_ms))
            return
        if call.wait_until is not None and self._now() < call.wait_until - WAIT_SLACK_S:
            query = list(call.payload)
            if call.done is not None and not queries.waiting(query).is_met(reply.value):
                self.dispatch(call)
                return
        call.finish(ReadAnswer(call.shard, reply.value, reply.clock_ms, reply.staleness_s))

    def hear_leader(self, shard: ShardId, node: NodeId) -> None:
        """`node` led the shard a moment ago. A replica here, if there is one, knows better."""
        self._hints[shard] = node

    def _learn_leader(self, shard: ShardId, leader: object) -> None:
        if isinstance(leader, str):
            self._hints[shard] = NodeId(leader)
        else:
            self._hints.pop(shard, None)

    # ---- sweeping --------------------------------------------------------------------------------

    def sweep(self) -> None:
        """Each tick: expire what is late, and move on what can move again."""
        now = self._now()
        parked, self._parked = self._parked, {}
        for calls in parked.values():
            for call in calls:
                self._expire_or(call, now, self.dispatch)
        self._sweep_forwards(now)
        self.read_indexes.sweep(now)
        for replica in list(self._host.resting.awake.values()):
            if not replica.reads.new or replica.led_term is not None:
                continue
            if self._is_deceived(replica):
                for call in replica.reads.take_new():
                    self._expire_or(call, now, self.dispatch)
            elif replica.reads.is_due:
                self._host.mark_dirty(replica)

    @staticmethod
    def _expire_or(call: Call, now: float, otherwise: Callable[[Call], None]) -> None:
        if call.deadline <= now:
            call.expire()
        elif call.done is not None:
            otherwise(call)

    def _sweep_forwards(self, now: float) -> None:
        for number, forward in list(self._forwards.items()):
            call, node = forward.call, forward.node
            if forward.doubt_at <= now and self._hints.get(call.shard) == node:
                # It may have stopped without anybody's link going down.
                del self._hints[call.shard]
            if call.deadline <= now or call.done is None:
                del self._forwards[number]
                call.expire()
            elif (forward.due <= now or self._is_lost(call, node)) and (call.identified or not call.is_write):
                del self._forwards[number]
                call.is_doubtful = call.is_doubtful or call.is_write
                self.dispatch(call)
            elif not self._transport.is_connected(node) and self.leader_node(call.shard) != node:
                # It must not be sent again, and its caller need not wait for the deadline to learn that.
                del self._forwards[number]
                call.fail(OutcomeUnknown(f"{node} led shard {call.shard} and was lost before it answered"))

    def _is_lost(self, call: Call, node: NodeId) -> bool:
        """The answer will hardly come: the link is down, or somebody else leads now."""
        if not self._transport.is_connected(node):
            return True
        leader = self.leader_node(call.shard)
        return leader is not None and leader != node

    def wake(self, shard: ShardId) -> None:
        """A leader became known: whatever waits for it may go."""
        replica = self._host.replicas.get(shard)
        if replica is not None and replica.reads.new:
            self._host.mark_dirty(replica)
        for call in self._parked.pop(shard, []):
            self._expire_or(call, self._now(), self.dispatch)


def _read_content(answer: ReadAnswer) -> ReadReply:
    return ReadReply(answer.value, answer.clock_ms, answer.staleness_s)


def _settle(promise: Promise) -> Done:  # type: ignore[type-arg]
    def done(answer: object, error: BaseException | None) -> None:
        if error is None:
            promise.resolve(answer)
        else:
            promise.fail(error)

    return done
