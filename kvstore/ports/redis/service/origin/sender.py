"""Sends the pipelines of this node's connections to their shards, and brings back the replies.

Pipelines that arrive together share one request. A request that gets no answer is sent again under the same
identity, so that it runs at most once. A pipeline that the shard reports as not run joins a new request.
"""

from collections.abc import Callable, Hashable
from enum import IntEnum
from functools import partial
from math import inf
from operator import attrgetter
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

import kvstore.ports.redis.engine.commands  # noqa: F401 - fills the table of commands
from kvstore.base.budget import LARGE_BYTES, LONG_BYTES
from kvstore.base.runtime.batching import LINGER_S, Batcher, BatchGate
from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import detach
from kvstore.errors import (
    KvError,
    NotApplied,
    NotReady,
    OutcomeUnknown,
    ReadTimeout,
    ShardSealed,
    TooLarge,
    TxnConflict,
    Unavailable,
)
from kvstore.node.replication.calls import Done, UnloggedAnswer
from kvstore.node.replication.routing.forwarding import WAIT_SLACK_S, WAIT_SLICE_S
from kvstore.node.replication.routing.unaware_reads import OnStandby
from kvstore.ports.redis.engine.commands.streams.entries import has_block_option
from kvstore.ports.redis.engine.requests import OBJECT_BYTES
from kvstore.ports.redis.engine.table import COMMANDS, Command
from kvstore.ports.redis.service import wire
from kvstore.ports.redis.service.error_replies import reply_for
from kvstore.ports.redis.service.execution.executor import COMMAND_BYTES_MAX
from kvstore.ports.redis.service.leader.pending import RequestCall
from kvstore.ports.redis.service.routing import Routing
from kvstore.ports.redis.service.wire import CommandOrMulti, NotRun, Pipeline, Replies, Request
from kvstore.service.backend import Backend
from kvstore.service.identities import Identities
from kvstore.store.commands import encode
from kvstore.store.redis.queries import AnswerPiece
from kvstore.store.redis.space import prefix_of
from kvstore.store.request_identity import REDIS_PRINCIPAL

REQUEST_BYTES_MAX: Final = 512 << 10
"""A request to a shard, which bundles many commands, exceeds this size only if it holds a single command."""
STORED_BYTES_MAX: Final = 16 << 10
"""If a shard's answer is larger than this, the client's node acknowledges it at once, so that the shard can
delete the copy that it keeps for resent requests."""
RETRY_S: Final = 0.05
LATE_RETRY_S: Final = 0.5
"""Seconds between resends of a blocking command past its deadline. This is longer than `RETRY_S`, because in
an outage thousands of blocked clients may retry for minutes."""
PAUSE_S: Final = {NotRun.LOCKED: 0.01, NotRun.FLUSHING: 0.05, NotRun.QUOTA: 0.01, NotRun.COUNTING: 0.05}
"""A pipeline that could not run waits this long, depending on the reason, before it is sent again."""
_TEMPORARY_ERRORS: Final = (OutcomeUnknown, Unavailable, ReadTimeout, ShardSealed)
_PIPELINE: Final = attrgetter("pipeline")
_BYTE_COUNT: Final = attrgetter("byte_count")
_DEADLINE: Final = attrgetter("deadline")
_ENDS_EARLY: Final = attrgetter("ends_early")
_ON_REPLIES: Final = attrgetter("on_replies")
"""These getters are mapped over the pipelines of every request, and are faster than Python functions."""


class EndWait(Protocol):
    def __call__(self, wants_reply: bool = False, /) -> None:
        """Call this when the client has disconnected or, with `wants_reply`, may have. A blocking command
        then ends as at its timeout, and long commands get less time. Without `wants_reply` no replies are
        delivered, so an element that is being popped at that moment is lost."""


class Mode(IntEnum):
    READS = 0
    WRITES = 1
    BLOCKS = 2


class _Pending(msgspec.Struct, eq=False):
    """A pipeline whose client has not been answered yet."""

    pipeline: Pipeline
    mode: Mode
    byte_count: int
    began_s: float
    deadline: float
    connected_at: float
    on_replies: Callable[[list[bytes]], None] | None
    """The client's callback. It is None once the client has been answered or has disconnected."""
    done: Done | None = None
    """Called with the pipeline's replies, or an error, when the current attempt to send it has ended."""
    end_request: Callable[[bool], None] | None = None
    """The callback that passes `end_wait` on to its queue or, later, to the pipeline's request."""
    ends_early: bool = False

    def end_wait(self, wants_reply: bool = False, /) -> None:
        self.ends_early = True
        if not wants_reply:
            self.on_replies = None
        if self.end_request is not None:
            self.end_request(wants_reply)

    @property
    def is_abandoned(self) -> bool:
        """Whether the pipeline can be dropped. A write is carried out even if its client has disconnected."""
        return self.on_replies is None and self.mode is not Mode.WRITES

    def end_attempt(self, replies: Replies | None, error: KvError | None) -> None:
        done, self.done, self.end_request = self.done, None, None
        assert done is not None, "an attempt ends only once"
        done(replies, error)

    def refuse(self, error: KvError) -> None:
        self.end_attempt(None, error)

    def answer(self, replies: list[bytes]) -> None:
        on_replies, self.on_replies = self.on_replies, None
        if on_replies is not None:
            on_replies(replies)

    def fail(self, error: BaseException) -> None:
        self.answer([reply_for(error)] * len(self.pipeline.commands))


def budget_group(backend: Backend, database: int) -> Hashable:
    """Database 16 spans all shards, so a command's shard is unknown until the command has been read."""
    return "redis", None if database == wire.NATIVE_DB else backend.router.shard_of(prefix_of(database))


class Sender:
    def __init__(self, backend: Backend, routing: Routing) -> None:
        self._backend = backend
        self._runtime = backend.runtime
        self._routing = routing
        self._request_s = backend.config.timeouts.request_s
        self._remembered_s = backend.config.sessions.lifetime_s / 2
        """A shard keeps an answer for retries at least this long. A request resent later could run twice."""
        # A shard recognizes a resent request by its session and sequence number. Each request in flight gets
        # its own session, so that a long-blocked request does not delay acknowledging others' answers.
        self._identities = Identities(backend, REDIS_PRINCIPAL, 1)
        self._batch_gates: dict[Mode, BatchGate[_Pending]] = {}
        for mode in (Mode.READS, Mode.WRITES):
            batcher = Batcher(backend.runtime, self._send_all, LINGER_S)
            self._batch_gates[mode] = BatchGate(batcher, batcher.add)

    def run(
        self,
        pipeline: Pipeline,
        deadline: float,
        done: Callable[[list[bytes]], None],
        connected_at: float = -inf,
    ) -> EndWait:
        """Sends as many of the pipeline's first commands as fit into one request. See `Redis.run`."""
        mode, count = _sendable_together(pipeline.commands)
        while True:
            if count < len(pipeline.commands):
                pipeline = replace(pipeline, commands=pipeline.commands[:count])
            byte_count = len(wire.pack(pipeline))
            if byte_count <= REQUEST_BYTES_MAX or count == 1:
                break
            count //= 2
        pending = _Pending(pipeline, mode, byte_count, self._runtime.now(), deadline, connected_at, done)
        if byte_count > COMMAND_BYTES_MAX:
            detail = f"the command or MULTI has {byte_count} bytes, and the limit is {COMMAND_BYTES_MAX}"
            pending.fail(TooLarge(detail))
        else:
            self._enqueue(pending)
        return pending.end_wait

    def _enqueue(self, pending: _Pending) -> None:
        if pending.is_abandoned:
            return
        pending.done = partial(self._on_result, pending)
        # A shared pipeline consists of many clients' small writes, which never wait like a large one.
        is_large = pending.byte_count > LARGE_BYTES and not isinstance(pending.pipeline, wire.SharedPipeline)
        if is_large and pending.mode is not Mode.BLOCKS and not self._reserve(pending):
            pending.end_attempt(None, self._backend.router.budget.refusal())
        elif is_large and pending.mode is Mode.WRITES:
            self._admit_large(pending)
        elif pending.mode in self._batch_gates:
            self._batch_gates[pending.mode].admit(pending)
        else:
            self._send_all([pending])

    def _reserve(self, pending: _Pending) -> bool:
        """Counts the pipeline in the node's budget until this attempt ends. A long command has waited for
        its room already, before it was read."""
        assert pending.done is not None
        budget, (first, *others) = self._backend.router.budget, pending.pipeline.commands
        byte_count = pending.byte_count + (OBJECT_BYTES * len(first) if isinstance(first, list) else 0)
        is_long = byte_count > LONG_BYTES and isinstance(first, list) and not others
        group = budget_group(self._backend, pending.pipeline.database)
        if reservation := (budget.charge if is_long else budget.take)(group, byte_count):
            pending.done = reservation.release_before(pending.done)
        return reservation is not None

    def _admit_large(self, pending: _Pending) -> None:
        router, send = self._backend.router, self._batch_gates[Mode.WRITES].admit
        shard = router.shard_of(pending.pipeline.routing_key or prefix_of(pending.pipeline.database))
        group, queues = budget_group(self._backend, pending.pipeline.database), router.blocking_queues
        pending.end_request = lambda _: queues.on_client_gone(
            shard, pending, router.budget.wanted_bytes(group)
        )
        queues.add(shard, pending, partial(send, pending))

    def _on_result(self, pending: _Pending, result: Replies, error: BaseException | None) -> None:
        """Answers the client, or queues the pipeline again if it has not run."""
        if error is not None:
            pending.fail(error)
            return
        if isinstance(result, list):
            pending.answer(result)
            return
        if result is not NotRun.NO_ROOM and isinstance(pending.pipeline, wire.SharedPipeline):
            pending.answer([])
            return
        if result is NotRun.FLUSHING:
            # A FLUSHDB always finishes, so commands wait for it without a time limit.
            if pending.on_replies is None:
                return
            pending.deadline = self._runtime.now() + self._request_s
        elif self._runtime.now() >= pending.deadline:
            pending.fail(_timeout_error(result))
            return
        if result is NotRun.WRITES:
            pending.mode = Mode.WRITES
        if result in PAUSE_S:
            self._runtime.call_later(PAUSE_S[result], self._enqueue, pending)
        else:
            self._enqueue(pending)

    # ---- requests --------------------------------------------------------------------------------

    def _send_all(self, gathered: list[_Pending]) -> None:
        """Sends pipelines that all read, all write or all block, in as few requests as possible."""
        by_key: dict[bytes, list[_Pending]] = {}
        for pending in gathered:
            pipeline = pending.pipeline
            if pending.is_abandoned:
                pending.end_attempt([], None)
            elif pipeline.database == wire.NATIVE_DB:
                by_key.setdefault(pipeline.routing_key, []).append(pending)
            else:
                by_key.setdefault(prefix_of(pipeline.database), []).append(pending)
        for key, same_shard in by_key.items():
            for members in _split_into_requests(same_shard):
                detach(self._send(key, members))

    async def _send(self, key: bytes, members: list[_Pending]) -> None:
        """Sends the pipelines as one request to the shard of `key`, and gives each its result."""
        mode = members[0].mode
        identity = None if mode is Mode.READS else self._identities.take()
        pipelines, byte_count = list(map(_PIPELINE, members)), sum(map(_BYTE_COUNT, members))
        request = Request(self._backend.view.me, identity, pipelines, byte_count, members[0].began_s)
        if mode is Mode.BLOCKS:
            request.may_wait, request.held_until_s = True, request.began_s
        if mode is not Mode.WRITES:
            request.ends_early = any(map(_ENDS_EARLY, members))
        outcome = await self._resend_until_answered(request, key, members)
        for pending, pipeline in zip(members, request.pipelines, strict=True):
            pending.pipeline, pending.end_request = pipeline, None
        if identity is not None:
            self._identities.release(identity)
        if not isinstance(outcome, KvError) and len(outcome) != len(members):
            outcome = OutcomeUnknown("the leader's answer does not fit the commands")
        for position, pending in enumerate(members):
            if isinstance(outcome, list):
                pending.end_attempt(outcome[position], None)
            else:
                pending.end_attempt(None, outcome)

    async def _resend_until_answered(
        self, request: Request, key: bytes, members: list[_Pending]
    ) -> list[Replies] | KvError:
        """Returns the result of each pipeline, or an error. The error is `NotApplied` only if the request has
        surely not run, and otherwise `OutcomeUnknown`.

        Job workers tend to exit if their BLPOP fails. So a blocking command is resent even after its
        deadline, for as long as the shard would still recognize a duplicate. Each attempt has a short
        deadline, so that a leader soon forgets a client that has disconnected."""
        now = self._runtime.now
        safe_until = now() + self._remembered_s
        deadline = min(max(map(_DEADLINE, members)), safe_until)
        may_have_run = is_blocked = False
        # The error of a shard that is closed, as during a restore. It is reported instead of a timeout.
        closed: NotReady | None = None

        def is_over(at: float) -> bool:
            return at >= (safe_until if request.may_wait and not request.ends_early else deadline)

        while not _is_abandoned(members):
            if is_over(sent_at := now()):
                error = closed or Unavailable("the shard's leader was not reached in time")
                return _final_error(error, may_have_run or is_blocked)
            until = deadline if sent_at < deadline else min(sent_at + self._request_s, safe_until)
            answer = await self._send_once(request, key, members, until, may_have_run, is_blocked)
            if _is_abandoned(members):
                break
            if isinstance(answer, KvError):
                may_have_run |= request.identity is not None and not isinstance(answer, NotApplied)
                # Only the connection can tell whether a standby's data will do.
                if isinstance(answer, OnStandby) or not isinstance(answer, _TEMPORARY_ERRORS):
                    return _final_error(answer, may_have_run or is_blocked)
                closed = answer if isinstance(answer, NotReady) else closed
                pause_s = RETRY_S if now() < deadline else LATE_RETRY_S
                if is_over(now() + pause_s):
                    return _final_error(closed or answer, may_have_run or is_blocked)
                await sleep(self._runtime, pause_s)
                continue
            outcome = self._read_answer(request, key, answer)
            if isinstance(outcome, wire.InPieces):
                outcome = await self._read_pieces(request, key, answer, outcome.count)
            if not isinstance(outcome, wire.Waiting):
                return outcome
            request.pipelines = [replace(request.pipelines[0], commands=[outcome.command])]
            is_blocked, closed = True, None
            # If the leader pops an element and its answer is lost, we notice only when this attempt times
            # out, some seconds after `held_until_s`. Our resend then gets the answer that the shard stored,
            # unless `_remembered_s` has passed. So keep the wait well below `_remembered_s`.
            request.held_until_s = now() + min(WAIT_SLICE_S, self._remembered_s / 4)
            safe_until = sent_at + self._remembered_s
            deadline = min(request.held_until_s + WAIT_SLACK_S + self._request_s, safe_until)
            if answer.is_remote:
                # Resending tells the leader that the client is still connected. This process may have been
                # frozen, so first let the event loop run once, to notice closed connections.
                turn: Promise[None] = Promise()
                self._runtime.call_soon(self._runtime.call_soon, turn.resolve, None)
                await turn
        return [NotRun.NO_ROOM] * len(members)

    def _send_once(
        self,
        request: Request,
        key: bytes,
        members: list[_Pending],
        deadline: float,
        may_have_run: bool,
        is_blocked: bool,
    ) -> Promise[UnloggedAnswer[bytes] | KvError]:
        promise: Promise[UnloggedAnswer[bytes] | KvError] = Promise()

        def on_answer(answer: Any, error: BaseException | None) -> None:
            assert error is None or isinstance(error, KvError), error
            promise.resolve(answer if error is None else error)

        call = self._routing.call_for(request, key, deadline, on_answer)
        call.is_doubtful = may_have_run
        if is_blocked:
            call.wait_until = request.held_until_s
        end_request = partial(self._end_request, request, key, members, call)
        for pending in members:
            pending.end_request = end_request
        self._routing.start(call)
        return promise

    def _read_answer(
        self, request: Request, key: bytes, answer: UnloggedAnswer[bytes]
    ) -> list[Replies] | wire.Waiting | wire.InPieces | KvError:
        """Decodes the shard's answer. The shard stores each write's answer in case the request is resent,
        until this node's next request. A large answer is acknowledged at once, to free that space."""
        try:
            outcome: wire.Ran | wire.Waiting | wire.InPieces = wire.unpack_answer(answer.value)
        except msgspec.MsgspecError, TypeError:
            return OutcomeUnknown("the leader's answer could not be read")
        if not isinstance(outcome, wire.Ran):
            return outcome
        if len(answer.value) > STORED_BYTES_MAX and (identity := request.identity) is not None:
            command = encode(replace(identity, acked_below=identity.sequence + 1), ())
            deadline = self._runtime.now() + self._request_s
            self._backend.router.write_then(answer.shard, command, True, deadline, _ignore, key)
        return outcome.replies

    async def _read_pieces(
        self, request: Request, key: bytes, answer: UnloggedAnswer[Any], count: int
    ) -> list[Replies] | KvError:
        """Reads a large answer from the shard, and so from this node's replica if it has one."""
        whole, reservation = bytearray(), self._backend.router.budget.charge("large reply", 0)
        try:
            for index in range(count):
                whole += await self._read_piece(request, key, index)
                reservation.resize(2 * len(whole))
            outcome = self._read_answer(request, key, replace(answer, value=whole))
        except KvError as error:
            return OutcomeUnknown(f"the command has run, but its reply could not be read: {error.detail}")
        finally:
            reservation.release()
        return outcome if isinstance(outcome, list) else OutcomeUnknown("the stored answer could not be read")

    async def _read_piece(self, request: Request, key: bytes, index: int) -> bytes:
        """Each piece has the time of a request: the answer may hold the only copy of popped values."""
        router, deadline = self._backend.router, self._runtime.now() + self._request_s
        assert request.identity is not None, "only the answers of writes are stored"
        query = AnswerPiece(request.identity.session, request.identity.sequence, index)
        while True:
            try:
                piece = await router.read(router.shard_of(key), query, "linearizable", deadline, key=key)
            except KvError:
                if self._runtime.now() + RETRY_S >= deadline:
                    raise
                await sleep(self._runtime, RETRY_S)
            else:
                if piece.value is None:
                    raise Unavailable("the shard has forgotten it")
                return piece.value

    def _end_request(
        self, request: Request, key: bytes, members: list[_Pending], call: RequestCall, wants_reply: bool
    ) -> None:
        """Handles a client's disconnect. Without `wants_reply`, a read or a blocking command is dropped at
        once. A write is only given less time, and only once all clients of its request have disconnected."""
        if members[0].mode is Mode.WRITES:
            if any(map(_ON_REPLIES, members)):
                return
            wants_reply = True
        request.ends_early = True
        if not wants_reply:
            call.fail(Unavailable("the wait was cancelled"))
        if request.identity is not None:
            cancel, deadline = (
                wire.Cancel(request.identity, wants_reply),
                self._runtime.now() + self._request_s,
            )
            self._routing.start(self._routing.call_for(cancel, key, deadline, _ignore))


def _is_abandoned(members: list[_Pending]) -> bool:
    """Whether to drop a request because one of the clients that share it has disconnected. Writes are never
    dropped. The reads of the remaining clients are sent again in a new request."""
    return members[0].mode is not Mode.WRITES and not all(map(_ON_REPLIES, members))


def _final_error(error: KvError, may_have_run: bool) -> KvError:
    return OutcomeUnknown(error.detail) if may_have_run else error


def _timeout_error(reason: NotRun) -> KvError:
    if reason is NotRun.LOCKED:
        return TxnConflict("a transaction holds a key")
    if reason is NotRun.COUNTING:
        return Unavailable("the subscribers of some node are not known yet")
    is_quota = reason is NotRun.QUOTA
    return Unavailable("the use of a quota is not known yet" if is_quota else "the shard is too busy")


def _ignore(answer: object, error: BaseException | None) -> None:
    pass


def _split_into_requests(gathered: list[_Pending]) -> list[list[_Pending]]:
    """Puts small pipelines first. Behind a steady stream of large ones, they would find the leader's batch
    full on every attempt."""
    gathered = sorted(gathered, key=lambda pending: pending.byte_count > LARGE_BYTES)
    requests, start, byte_count = [], 0, 0
    for end, pending in enumerate(gathered):
        is_full = end - start == wire.PIPELINES_MAX or byte_count + pending.byte_count > REQUEST_BYTES_MAX
        if end > start and is_full:
            requests.append(gathered[start:end])
            start, byte_count = end, 0
        byte_count += pending.byte_count
    return [*requests, gathered[start:]]


def _sendable_together(commands: list[CommandOrMulti]) -> tuple[Mode, int]:
    """Returns whether the leading commands read, write or block, and how many can be sent together. A command
    that may block is sent alone."""
    if len(commands) == 1:
        return _mode_of(commands[0]), 1
    modes = list(map(_mode_of, commands))
    if Mode.BLOCKS in modes:
        del modes[modes.index(Mode.BLOCKS) or 1 :]
    return max(modes, default=Mode.READS), len(modes)


def _mode_of(command: CommandOrMulti) -> Mode:
    if not isinstance(command, list):
        only_reads = all(_mode_of(each) is Mode.READS for each in command.distinct)
        return Mode.READS if only_reads and not command.watches else Mode.WRITES
    mode = _MODES.get(name := command[0].lower())
    if mode is Mode.BLOCKS and name.startswith(b"xread") and not has_block_option(command):
        return Mode.READS if name == b"xread" else Mode.WRITES
    return _MODES.get(b"|".join(command[:2]).lower(), Mode.WRITES) if mode is None else mode


def _declared_mode(spec: Command) -> Mode:
    flags = spec.flags
    if "blocking" in flags:
        return Mode.BLOCKS
    return Mode.WRITES if "write" in flags or "pubsub" in flags or spec.family == "scripts" else Mode.READS


_MODES: Final = {name: _declared_mode(spec) for name, spec in COMMANDS.items()}
