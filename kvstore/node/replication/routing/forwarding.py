"""Carries calls to another node and their answers back: `Forwarder` sends, `ForwardReceiver` receives.

A write is sent again only if it was certainly not proposed, or if it is `identified`: it carries a session
and sequence number or an idempotency key, so it cannot be applied twice. The other node may run another
release, so everything that it sends is validated.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import msgspec

from kvstore.base.budget import Budget
from kvstore.base.runtime.protocols import Lane
from kvstore.errors import (
    BY_CODE,
    InvalidArgument,
    KvError,
    OutcomeUnknown,
    Overloaded,
    ShardSealed,
    TxnConflict,
    Unavailable,
    WrongRoute,
)
from kvstore.node.flow import rules
from kvstore.node.flow.rules import Queueing
from kvstore.node.flow.shedding import LoadShedding
from kvstore.node.replication.calls import (
    Answer,
    Call,
    Done,
    ReadAnswer,
    ReadCall,
    Stage,
    UnloggedCall,
    WriteCall,
    is_stale,
)
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.held_reads import HELD_READS_MAX, HeldReads
from kvstore.node.replication.routing.held_replies import HeldReplies
from kvstore.node.replication.routing.leaders import KnownLeaders
from kvstore.node.replication.routing.unaware_reads import FROM_STANDBY, is_from_standby, refuse_if_guarded
from kvstore.node.replication.shard_clocks import ShardClocks
from kvstore.store import queries
from kvstore.store.queries import WaitingQuery
from kvstore.store.results import CommandResult
from kvstore.types import NodeId, ShardId
from kvstore.wire import peer

REMEMBERED_FORWARDS = 8192
"""How many ids of forwarded writes the receiver keeps, to recognise duplicate frames."""
WAIT_SLICE_S = 5.0
"""A forwarded long poll waits at most this long and is then sent again, so that a lost message is noticed."""
WAIT_SLACK_S = 1.0
DOUBT_S = 1.0
"""If a node does not answer for this long, we stop assuming that it leads the shard."""
RESEND_S = 2.0
"""A deferred write (`Handler.is_deferred`) without an answer is sent again after this long. Its sender has
no client that would ask again under the same identity."""
SMALL_REPLY_BYTES = 1 << 10
"""A reply below this size may overtake the log entries that are queued on a slow link."""
LARGE_REPLY_BYTES = 8 << 10
"""A reply of this size is sent at once, so that it counts in the link's backlog (`held_reads.py`)."""


class WriteReply(msgspec.Struct, array_like=True):
    """The payload of a `ForwardReply` to a write. A later release may append fields."""

    result: CommandResult
    clock_ms: int


class ReadReply[A](msgspec.Struct, array_like=True):
    value: A
    clock_ms: int
    staleness_s: float | None


_decode_write = msgspec.msgpack.Decoder(WriteReply).decode
_decode_read = msgspec.msgpack.Decoder(ReadReply[msgspec.Raw]).decode
_decode = msgspec.msgpack.Decoder().decode
_encode = msgspec.msgpack.Encoder().encode


class Forward(msgspec.Struct):
    call: Call
    shard: ShardId
    """The call's shard when it was sent. Another copy of a resent write may have moved on to a child."""
    node: NodeId
    due: float
    """The time at which the request or its reply counts as lost."""
    doubt_at: float
    sent_at: float
    is_withdrawn: bool = False


class _Withdrawn:
    """The requester of a forwarded write that its sender has withdrawn."""

    has_left = True
    started_s = deadline = 0.0


class Forwarder:
    """Sends calls to other nodes and waits for the replies. A call that must be retried is passed to
    `dispatch`, which routes it again at once, or to `park`, which keeps it until the next tick or change of
    leader. `hear_sealed` gets the number of sealed shards that a reply reveals."""

    def __init__(
        self,
        host: Host,
        clocks: ShardClocks,
        leaders: KnownLeaders,
        dispatch: Callable[[Call], None],
        park: Callable[[Call], None],
        hear_sealed: Callable[[object], None],
        is_silent: Callable[[NodeId], bool],
        shedding: LoadShedding,
    ) -> None:
        self._shedding = shedding
        self._host = host
        self._clocks = clocks
        self._leaders = leaders
        self._dispatch = dispatch
        self._park = park
        self._hear_sealed = hear_sealed
        self._is_silent = is_silent
        self._now = host.runtime.now
        self._forwards: dict[int, Forward] = {}
        self._last_id = host.runtime.rng.getrandbits(48)
        host.register({peer.ForwardReply: self._on_reply})

    def send(self, call: Call, node: NodeId) -> None:
        number = self._last_id = self._last_id + 1
        now = self._now()
        timeout_ms = max(1, int((call.deadline - now) * 1000))
        due, doubt_at = call.deadline, now + DOUBT_S
        message: peer.PeerMessage
        if call.wait_until is not None:
            wait_s = min(call.wait_until - now, WAIT_SLICE_S)
            if type(call) is UnloggedCall:
                wait_s = max(0.0, wait_s)
            due = doubt_at = min(due, now + wait_s + WAIT_SLACK_S)
        if type(call) is WriteCall:
            if rules.is_unwanted(call, now):
                rules.drop(call)
                return
            call.stage = Stage.PROPOSED
            is_exempt = call.queueing is Queueing.PASSES
            message = peer.ForwardWrite(
                number, call.shard, call.command, call.identified, timeout_ms, is_exempt
            )
        elif type(call) is UnloggedCall:
            call.stage = Stage.PROPOSED
            if call.handler.is_deferred and call.is_write and call.wait_until is None:
                due = min(due, now + RESEND_S)
            message = call.handler.message(number, call.shard, call.request, timeout_ms)
        elif call.wait_until is not None:
            wait_ms = max(0, int(wait_s * 1000))
            message = peer.ForwardWait(number, call.shard, call.query.encode(), wait_ms, timeout_ms)
        else:
            message = peer.ForwardRead(number, call.shard, call.query.encode(), call.consistency, timeout_ms)
        self._forwards[number] = Forward(call, call.shard, node, due, doubt_at, now)
        self._host.post(node, Lane.APPEND, message)

    def _on_reply(self, node: NodeId, reply: peer.ForwardReply) -> None:
        forward = self._forwards.pop(reply.id, None)
        if forward is None or forward.shard != forward.call.shard:
            return
        call = forward.call
        if reply.error is None:
            if FROM_STANDBY in reply.fields:
                refuse_if_guarded(call)
            if not is_stale(call):
                self._leaders.set_hint(call.shard, forward.node)
            self._finish(call, reply.payload, forward.sent_at)
        elif reply.error == WrongRoute.code:
            call.stage = Stage.WAITING
            self._leaders.on_not_leader(call.shard, forward.node)
            self._leaders.set_hint(call.shard, reply.fields.get("leader"))
            self._park(call)
            self._hear_sealed(reply.fields.get("sealed"))
        elif reply.error == ShardSealed.code and not call.is_direct:
            self._on_sealed(call)
        elif reply.error == TxnConflict.code and call.is_doubtful and reply.fields.get("batch"):
            # Its writes must not run alone, because an earlier copy may still be applied.
            call.stage = Stage.WAITING
            self._park(call)
        else:
            if reply.error == Overloaded.code and type(call) is WriteCall:
                self._shedding.note_refusal(call)
            fields = dict(reply.fields)
            detail = str(fields.pop("detail", ""))
            unknown = OutcomeUnknown if call.is_write else Unavailable
            call.fail(BY_CODE.get(reply.error, unknown)(detail, **fields))

    def _finish(self, call: Call, payload: bytes, sent_at: float) -> None:
        """Answer the call from a reply. A malformed reply fails the call and raises `PeerProtocolError`."""
        try:
            if type(call) is WriteCall:
                written = _decode_write(payload)
            else:
                read = _decode_read(payload)
                value = (call.query.decode_answer if type(call) is ReadCall else _decode)(read.value)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            unknown = OutcomeUnknown if call.is_write else Unavailable
            call.fail(unknown("another node's answer could not be read"))
            raise peer.PeerProtocolError(f"malformed answer: {error}") from error
        if type(call) is WriteCall:
            self._clocks.hear(call.shard, written.clock_ms)
            if written.result.is_sealed and not call.is_direct:
                self._on_sealed(call)
            else:
                call.finish(Answer(call.shard, written.result, written.clock_ms))
            return
        self._clocks.hear(call.shard, read.clock_ms)
        if type(call) is ReadCall and call.done is not None:
            is_too_old = read.staleness_s is not None and not call.accept_age(read.staleness_s)
            if is_too_old or self._waits_on(call, value, sent_at):
                self._dispatch(call)
                return
        call.finish(ReadAnswer(call.shard, value, read.clock_ms, read.staleness_s, is_remote=True))

    def _waits_on[A](self, call: ReadCall[A], answer: A, sent_at: float) -> bool:
        """Whether the call is a long poll that has found nothing new, and has time left."""
        if call.wait_until is None or not isinstance(call.query, WaitingQuery):
            return False
        # The other node ends the last slice by its own clock, which may run faster.
        slack_s = WAIT_SLACK_S if call.wait_until <= sent_at + WAIT_SLICE_S else 0.0
        return self._now() < call.wait_until - slack_s and not call.query.is_met(answer)

    def _on_sealed(self, call: Call) -> None:
        # Shards are sealed in the order of their ids.
        self._hear_sealed(call.shard + 1)
        if call.done is not None:
            self._dispatch(call)

    def give_up(self, parent: ShardId) -> list[Call]:
        """Stop waiting for a shard that has split, and return its reads. Writes go on waiting, because only
        their reply tells whether they were applied. Those that can be resent wait only until `doubt_at`."""
        reads = []
        for number, forward in list(self._forwards.items()):
            if forward.shard != parent or forward.call.is_direct:
                continue
            if forward.call.is_write:
                forward.due = min(forward.due, forward.doubt_at)
            else:
                reads.append(self._forwards.pop(number).call)
        return reads

    def on_new_link(self, node: NodeId) -> None:
        """Schedule a resend of the calls that wait for `node`, because its old link may have lost replies.
        Reads are resent by the next sweep. Writes with a request identity are resent once they are
        overdue."""
        for forward in self._forwards.values():
            if forward.node == node and forward.call.wait_until is None:
                forward.due = min(forward.due, forward.doubt_at) if forward.call.is_write else self._now()

    def on_loss(self, node: NodeId) -> None:
        """Have the next sweep resend all calls that wait for `node` and can safely be sent twice."""
        for forward in self._forwards.values():
            if forward.node == node:
                forward.due = self._now()

    def sweep(self, now: float) -> dict[ShardId, NodeId]:
        """Expire, resend or fail the calls whose reply is no longer expected. Return the shards with a call
        that is overdue, each with the silent node."""
        silent = {}
        for number, forward in list(self._forwards.items()):
            if number not in self._forwards:
                continue  # the callback of an earlier call has led to `give_up`
            call, node = forward.call, forward.node
            if forward.doubt_at <= now and node not in self._host.frames.relays:
                # The node may hang while its links stay up.
                self._leaders.drop_hint(call.shard, node)
                if now < call.deadline:
                    silent[call.shard] = node
                if is_stale(call) and self._is_silent(node):
                    forward.due = now  # Any other replica can answer.
            if call.deadline <= now or call.done is None:
                del self._forwards[number]
                call.expire()
            elif (forward.due <= now or self._is_lost(call, node)) and (call.identified or not call.is_write):
                del self._forwards[number]
                call.is_doubtful = call.is_doubtful or call.is_write
                self._dispatch(call)
            elif not self._host.frames.reaches(node) and self._leaders.leader_node(call.shard) != node:
                # This write cannot be resent, because it could apply twice. Fail it now, not at its deadline.
                del self._forwards[number]
                call.fail(OutcomeUnknown(f"{node} led shard {call.shard} and was lost before it answered"))
            elif type(call) is WriteCall and call.is_abandoned and not forward.is_withdrawn:
                forward.is_withdrawn = True
                if self._host.features.may_send(peer.WithdrawWrite):
                    self._host.post(node, Lane.APPEND, peer.WithdrawWrite(number))
        return silent

    def _is_lost(self, call: Call, node: NodeId) -> bool:
        """Whether `node` cannot be reached, or another node leads the call's shard by now."""
        if not self._host.frames.reaches(node):
            return True
        return self._leaders.leader_node(call.shard) not in (None, node)


class ForwardReceiver:
    """Turns forwarded requests into calls, passes them to `accept`, and sends their answers back.

    Writes and linearizable reads become direct calls, because only the sender knows whether it means to reach
    a sealed shard. The replica's own answer tells it of the seal."""

    def __init__(self, host: Host, budget: Budget, accept: Callable[[Call], None]) -> None:
        self._host = host
        self._accept = accept
        self._now = host.runtime.now
        self._held_reads_of = cache(partial(HeldReads, host))
        self._held_replies_of = cache(lambda node: HeldReplies(host, node, budget, self._held_reads_of(node)))
        self._seen: OrderedDict[tuple[NodeId, int], None] = OrderedDict()
        """The senders and ids of recent writes, oldest first. It is an OrderedDict because removing a plain
        dict's oldest key gets slow."""
        self._unanswered: dict[tuple[NodeId, int], WriteCall] = {}
        host.register({peer.ForwardWrite: self._on_write, peer.ForwardRead: self._on_read})
        host.register({peer.ForwardWait: self._on_wait, peer.WithdrawWrite: self._on_withdraw})

    def on_unlogged(self, kind: type, handler: Callable[[Any, float, Done], None]) -> None:
        """Register the handler for a message that forwards a call which bypasses the log
        (`Handler.message`). It is called as `handler(message, deadline, done)`."""

        def on_message(node: NodeId, message: Any) -> None:
            if self._is_first(node, message.id):
                deadline = self._now() + message.timeout_ms / 1000
                handler(message, deadline, self._replier(node, message.id))

        self._host.register({kind: on_message})

    def _on_write(self, node: NodeId, write: peer.ForwardWrite) -> None:
        # Drop duplicate frames even of idempotent writes: we may have answered "not applied" to the first
        # frame, and the duplicate must not apply the write after all.
        if not self._is_first(node, write.id):
            return
        deadline = self._now() + write.timeout_ms / 1000
        done = partial(self._on_written, node, write.id, deadline)
        call = WriteCall(write.shard, deadline, done, command=write.command, identified=write.identified)
        call.is_direct = call.is_forwarded = True
        if write.is_exempt:
            call.queueing = Queueing.PASSES
        self._unanswered[node, write.id] = call
        self._accept(call)

    def sweep(self, now: float) -> None:
        """A write that its sender will send to another leader is never answered here."""
        if self._unanswered:
            self._unanswered = {key: call for key, call in self._unanswered.items() if now < call.deadline}

    def _on_withdraw(self, node: NodeId, message: peer.WithdrawWrite) -> None:
        if (call := self._unanswered.get((node, message.id))) is not None:
            call.requester = _Withdrawn()

    def _on_written(
        self, node: NodeId, number: int, deadline: float, answer: Answer | None, error: BaseException | None
    ) -> None:
        self._unanswered.pop((node, number), None)
        reply = _reply(number, answer, error)
        if not self._send(node, reply):
            self._held_replies_of(node).hold(reply, deadline)

    def _is_first(self, node: NodeId, number: int) -> bool:
        if (node, number) in self._seen:
            return False
        self._seen[node, number] = None
        if len(self._seen) > REMEMBERED_FORWARDS:
            self._seen.popitem(last=False)
        return True

    def _on_read(self, node: NodeId, read: peer.ForwardRead) -> None:
        self._run_read(node, read, self._now() + read.timeout_ms / 1000)

    def _run_read(
        self,
        node: NodeId,
        read: peer.ForwardRead,
        deadline: float,
        on_ended: Callable[[], None] | None = None,
    ) -> None:
        def done(answer: ReadAnswer[Any] | None, error: BaseException | None) -> None:
            if on_ended is not None:
                on_ended()
            reply = self._read_reply(read.id, answer, error)
            if len(reply.payload) >= LARGE_REPLY_BYTES and (held := self._held_reads_of(node)).is_backed_up:
                if held.hold(partial(self._run_read, node, read, deadline), len(reply.payload), deadline):
                    return
                detail = f"{HELD_READS_MAX} large reads wait for the link from {self._host.me} to {node}"
                reply = _reply(read.id, None, Overloaded(detail, retry_after=1))
            self._send(node, reply)

        call = self._read_call(read, read.consistency, deadline, done)
        if call is not None:
            call.is_direct = read.consistency == "linearizable"
            self._accept(call)

    def _on_wait(self, node: NodeId, wait: peer.ForwardWait) -> None:
        deadline = self._now() + wait.timeout_ms / 1000
        call = self._read_call(wait, "linearizable", deadline, self._replier(node, wait.id))
        if call is None:
            return
        if isinstance(call.query, WaitingQuery):
            call.wait_until = self._now() + wait.wait_ms / 1000
            self._accept(call)
        else:
            call.fail(InvalidArgument(f"{self._host.me} cannot wait for the answer of {call.query.NAME!r}"))

    def _read_call(
        self, read: peer.ForwardRead | peer.ForwardWait, consistency: str, deadline: float, done: Done
    ) -> ReadCall[Any] | None:
        """Build the call for a forwarded read. If its query is invalid, reply so and return None."""
        try:
            query = queries.decode(read.query)
        except InvalidArgument as error:
            done(None, InvalidArgument(f"{self._host.me} refuses it: {error.detail}"))
            return None
        return ReadCall(read.shard, deadline, done, query=query, consistency=consistency, is_forwarded=True)

    def _replier(self, node: NodeId, number: int) -> Done:
        def done(answer: ReadAnswer[Any] | None, error: BaseException | None) -> None:
            self._send(node, self._read_reply(number, answer, error))

        return done

    def _read_reply(
        self, number: int, answer: ReadAnswer[Any] | None, error: BaseException | None
    ) -> peer.ForwardReply:
        reply = _reply(number, answer, error)
        if type(answer) is ReadAnswer and is_from_standby(self._host, answer):
            reply.fields[FROM_STANDBY] = True
        return reply

    def _send(self, node: NodeId, reply: peer.ForwardReply) -> bool:
        """False if the link has dropped a large reply."""
        if node in self._host.lanes.congested and len(reply.payload) < SMALL_REPLY_BYTES:
            self._host.post(node, Lane.CONTROL, reply)
        elif len(reply.payload) < LARGE_REPLY_BYTES or self._host.is_stopped:
            self._host.post(node, Lane.APPEND, reply)
        else:
            return self._host.frames.send_reply(node, reply)
        return True


def _reply(
    number: int, answer: Answer | ReadAnswer[Any] | None, error: BaseException | None
) -> peer.ForwardReply:
    if isinstance(error, KvError):
        return peer.ForwardReply(number, error.code, {"detail": error.detail, **error.fields}, b"")
    if error is not None:
        raise error
    if isinstance(answer, ReadAnswer):
        payload = _encode(ReadReply(queries.packed_answer(answer.value), answer.clock_ms, answer.staleness_s))
    else:
        assert answer is not None
        payload = _encode(WriteReply(answer.result, answer.clock_ms))
    return peer.ForwardReply(number, None, {}, payload)
