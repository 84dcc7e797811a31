"""Brings one parcel from the node that took its batches to a replica that runs it, and its answer back."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from kvstore.errors import (
    KvError,
    NotApplied,
    NotReady,
    OutcomeUnknown,
    ReadTimeout,
    ShardSealed,
    Unavailable,
)
from kvstore.node.replication.calls import Call, ReadAnswer
from kvstore.node.replication.forwarding import WAIT_SLACK_S, WAIT_SLICE_S
from kvstore.ports.redis.service.parcel import Cancel, NotRun, Parcel, Ran, Replies, unpack_answer
from kvstore.ports.redis.service.runner import Runner
from kvstore.service.backend import Backend
from kvstore.store import commands

RETRY_S: Final = 0.05
LATE_RETRY_S: Final = 0.5
"""For a blocking command past its deadline: thousands may be asking, for minutes."""
STORED_BYTES_MAX: Final = 16 << 10
"""A larger answer is acknowledged at once, or the shard would keep it until the session's next use."""

Done = Callable[[list[Replies] | KvError], None]


class Delivery:
    """Asks again, under the same identity, until `deadline`. Then `done` gets a `NotApplied` error if the
    parcel has surely not run, and otherwise `OutcomeUnknown`. `key` routes it.

    A blocking command goes on asking after `deadline`, for as long as that is safe, because idle workers exit
    at an error. Each call still has a short deadline, so that no leader holds it long for a client that left.
    """

    def __init__(
        self,
        backend: Backend,
        runner: Runner,
        parcel: Parcel,
        key: bytes,
        deadline: float,
        done: Done,
    ) -> None:
        self._backend = backend
        self._runtime = backend.runtime
        self._runner = runner
        self._parcel = parcel
        self._key = key
        self._done: Done | None = done
        self._remembered_s = backend.config.sessions.lifetime_s / 2
        """No copy may be sent once the shard could have forgotten the answer of an earlier one."""
        self._sent_at = self._runtime.now()
        self._safe_until = self._sent_at + self._remembered_s
        self._deadline = min(deadline, self._safe_until)
        self._is_doubtful = False
        self._is_waiting = False
        self._call: Call | None = None
        self._closure: NotReady | None = None
        """Why the shard is closed. That says more than the time-out of the last try."""

    @property
    def _gives_up_at(self) -> float:
        return self._safe_until if self._parcel.may_wait and not self._parcel.gives_up else self._deadline

    def send(self) -> None:
        if self._done is None:
            return
        now = self._runtime.now()
        if now >= self._gives_up_at:
            self._fail(self._closure or Unavailable("the shard's leader was not reached in time"))
            return
        self._sent_at, deadline = now, self._deadline
        if now >= deadline:
            deadline = min(now + self._backend.config.timeouts.request_s, self._safe_until)
        call = self._call = self._runner.call_for(self._parcel, self._key, deadline, self._on_answer)
        call.is_doubtful = self._is_doubtful
        if self._is_waiting:
            call.wait_until = self._parcel.held_until_s
        self._runner.start(call)

    def end_wait(self, wants_reply: bool) -> None:
        """See `EndWait`. Without `wants_reply`, a read or a blocking command ends at once: for `done` the
        batches of a read have not run, and a blocking command has failed. Any other write keeps its place."""
        parcel = self._parcel
        if self._done is None:
            return
        parcel.gives_up = True
        wants_reply |= parcel.identity is not None and not parcel.may_wait
        if not wants_reply:
            if self._call is not None:
                self._call.done = None
            not_run: list[Replies] = [NotRun.NO_ROOM] * len(parcel.batches)
            self._finish(OutcomeUnknown("the wait was cancelled") if parcel.may_wait else not_run)
        if parcel.identity is not None:
            deadline = self._runtime.now() + self._backend.config.timeouts.request_s
            cancel = Cancel(parcel.identity, wants_reply)
            self._runner.start(self._runner.call_for(cancel, self._key, deadline, _ignore))

    def _on_answer(self, answer: ReadAnswer | None, error: BaseException | None) -> None:
        if answer is None:
            assert isinstance(error, KvError), error
            self._on_error(error)
            return
        try:
            outcome = unpack_answer(answer.value)
        except (msgspec.MsgspecError, TypeError):
            self._finish(OutcomeUnknown("the leader's answer could not be read"))
            return
        if isinstance(outcome, Ran):
            if len(answer.value) > STORED_BYTES_MAX:
                self._acknowledge(answer)
            self._finish(outcome.replies)
            return
        parcel, config = self._parcel, self._backend.config
        batch = msgspec.structs.replace(parcel.batches[0], steps=[outcome.command])
        parcel.batches = [batch]
        self._is_waiting, self._closure = True, None
        # An answer that gets lost must still be stored when we ask again.
        parcel.held_until_s = self._runtime.now() + min(WAIT_SLICE_S, self._remembered_s / 4)
        self._safe_until = self._sent_at + self._remembered_s
        self._deadline = min(parcel.held_until_s + WAIT_SLACK_S + config.timeouts.request_s, self._safe_until)
        if answer.is_remote:
            # To ask again confirms that the client is there. This node may have been frozen, so a whole turn
            # of the loop must first show which connections have ended.
            self._runtime.call_soon(self._runtime.call_soon, self.send)
        else:
            self.send()

    def _on_error(self, error: KvError) -> None:
        self._is_doubtful |= self._parcel.identity is not None and not isinstance(error, NotApplied)
        is_passing = isinstance(error, OutcomeUnknown | Unavailable | ReadTimeout | ShardSealed)
        if isinstance(error, NotReady):
            self._closure = error
        now = self._runtime.now()
        pause_s = RETRY_S if now < self._deadline else LATE_RETRY_S
        if is_passing and now + pause_s < self._gives_up_at:
            self._runtime.call_later(pause_s, self.send)
        else:
            self._fail((self._closure or error) if is_passing else error)

    def _fail(self, error: KvError) -> None:
        self._finish(OutcomeUnknown(error.detail) if self._is_doubtful or self._is_waiting else error)

    def _finish(self, outcome: list[Replies] | KvError) -> None:
        done, self._done, self._call = self._done, None, None
        if done is not None:
            done(outcome)

    def _acknowledge(self, answer: ReadAnswer) -> None:
        identity = self._parcel.identity
        if identity is not None:
            command = commands.encode(
                msgspec.structs.replace(identity, acked_below=identity.sequence + 1), ()
            )
            deadline = self._runtime.now() + self._backend.config.timeouts.request_s
            self._backend.router.write_then(answer.shard, command, True, deadline, _ignore, self._key)


def _ignore(answer: object, error: BaseException | None) -> None:
    pass
