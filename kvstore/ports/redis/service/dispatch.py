"""Packs the batches of this node's connections into parcels, and turns their outcomes into replies."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from functools import partial
from typing import Final, Protocol

import msgspec

from kvstore.errors import (
    DiskFull,
    KvError,
    NotApplied,
    OutcomeUnknown,
    ReadOnly,
    TooLarge,
    TxnConflict,
    Unavailable,
)
from kvstore.ports.redis.engine.database import READ_ONLY
from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.service.batch import WINDOW, Batch, Multi, Step, distinct_commands
from kvstore.ports.redis.service.delivery import Delivery
from kvstore.ports.redis.service.gathering import Answered, Gathering
from kvstore.ports.redis.service.parcel import BATCHES_MAX, NotRun, Parcel, Replies, pack
from kvstore.ports.redis.service.runner import Runner
from kvstore.ports.redis.service.steps import OOM, STEP_BYTES_MAX, error_reply
from kvstore.service.backend import Backend
from kvstore.service.identities import Identities
from kvstore.store.redis.space import prefix_of
from kvstore.store.request_identity import REDIS_PRINCIPAL

PARCEL_BYTES_MAX: Final = 512 << 10
"""Only a parcel with a single step is larger."""
PAUSE_S: Final = {NotRun.LOCKED: 0.01, NotRun.FLUSHING: 0.05, NotRun.QUOTA: 0.01}
"""Before a batch that could not run is sent again."""


class EndWait(Protocol):
    def __call__(self, wants_reply: bool = False, /) -> None:
        """The client has left or, with `wants_reply`, may have left. This ends the wait of a blocking
        command, as its timeout would, and cuts long work short. Without `wants_reply`, the batch's callback
        is not called any more, and an element that is being popped just now is lost."""


class Mode(IntEnum):
    READS = 0
    WRITES = 1
    WAITS = 2


class Job(msgspec.Struct, eq=False):
    """A batch, from its arrival to its replies."""

    batch: Batch
    mode: Mode
    byte_count: int
    began_s: float
    deadline: float
    done: Callable[[list[bytes]], None] | None
    delivery: Delivery | None = None
    companions: Sequence[Job] = ()
    """The jobs of its parcel, with itself."""
    gives_up: bool = False

    def end_wait(self, wants_reply: bool = False, /) -> None:
        self.gives_up = True
        if not wants_reply:
            self.done = None
        # A write goes on while any client of its parcel is there.
        is_needed = self.mode is Mode.WRITES and any(job.done for job in self.companions)
        if self.delivery is not None and not is_needed:
            self.delivery.end_wait(wants_reply)

    def answer(self, replies: list[bytes]) -> None:
        done, self.done = self.done, None
        if done is not None:
            done(replies)

    def fail(self, error: KvError) -> None:
        self.answer([reply_for(error)] * len(self.batch.steps))


class Dispatch:
    def __init__(self, backend: Backend, runner: Runner) -> None:
        self._backend = backend
        self._runtime = backend.runtime
        self._runner = runner
        # Each parcel under way has a session to itself, so a wait of any length holds back no other result.
        self._identities = Identities(backend, REDIS_PRINCIPAL, 1)
        self._gatherings: dict[Mode, Gathering[Job]] = {
            mode: Gathering(backend.runtime, partial(self._send_wave, mode))
            for mode in (Mode.READS, Mode.WRITES)
        }

    def run(self, batch: Batch, deadline: float, done: Callable[[list[bytes]], None]) -> EndWait:
        """See `Redis.run`."""
        mode, count = _first_run(batch.steps)
        while True:
            if count < len(batch.steps):
                batch = msgspec.structs.replace(batch, steps=batch.steps[:count])
            byte_count = len(pack(batch))
            if byte_count <= PARCEL_BYTES_MAX or count == 1:
                break
            count //= 2
        job = Job(batch, mode, byte_count, self._runtime.now(), deadline, done)
        if byte_count > STEP_BYTES_MAX:
            job.fail(
                TooLarge(f"the command or MULTI has {byte_count} bytes, and the limit is {STEP_BYTES_MAX}")
            )
        else:
            self._gather(job)
        return job.end_wait

    def _gather(self, job: Job) -> None:
        if job.done is None and job.mode is not Mode.WRITES:
            return
        if job.mode is Mode.WAITS:
            self._send_wave(job.mode, [job], lambda _: None)
        else:
            self._gatherings[job.mode].add(job)

    def _send_wave(self, mode: Mode, wave: list[Job], on_answered: Answered) -> None:
        by_key: dict[bytes, list[Job]] = {}
        for job in wave:
            if job.done is None and mode is Mode.READS:
                on_answered(1)
                continue
            batch = job.batch
            by_key.setdefault(
                batch.home if batch.database == WINDOW else prefix_of(batch.database), []
            ).append(job)
        for key, jobs in by_key.items():
            for part in _parts(jobs):
                self._send(key, mode, part, on_answered)

    def _send(self, key: bytes, mode: Mode, jobs: list[Job], on_answered: Answered) -> None:
        identity = None if mode is Mode.READS else self._identities.take()
        batches, byte_count = [job.batch for job in jobs], sum(job.byte_count for job in jobs)
        parcel = Parcel(self._backend.view.me, identity, batches, byte_count, jobs[0].began_s)
        done = partial(self._on_end, parcel, jobs, on_answered)
        delivery = Delivery(self._backend, self._runner, parcel, key, max(job.deadline for job in jobs), done)
        if mode is Mode.WAITS:
            parcel.held_until_s = parcel.began_s
            parcel.may_wait = True
        if mode is not Mode.WRITES:
            parcel.gives_up = any(job.gives_up for job in jobs)
        for job in jobs:
            job.delivery, job.companions = delivery, jobs
        delivery.send()

    def _on_end(
        self, parcel: Parcel, jobs: list[Job], on_answered: Answered, outcome: list[Replies] | KvError
    ) -> None:
        for job in jobs:
            job.delivery, job.companions = None, ()
        on_answered(len(jobs))
        if parcel.identity is not None:
            self._identities.release(parcel.identity)
        if not isinstance(outcome, KvError) and len(outcome) != len(jobs):
            outcome = OutcomeUnknown("the leader's answer does not fit the commands")
        for position, job in enumerate(jobs):
            if isinstance(outcome, KvError):
                job.fail(outcome)
            elif isinstance(replies := outcome[position], NotRun):
                job.batch = parcel.batches[position]
                self._send_again(job, replies)
            else:
                job.answer(replies)

    def _send_again(self, job: Job, reason: NotRun) -> None:
        now = self._runtime.now()
        if reason is NotRun.FLUSHING:
            # A flush ends by itself, so commands wait for it however long it takes.
            if job.done is None:
                return
            job.deadline = now + self._backend.config.timeouts.request_s
        elif now >= job.deadline:
            detail = (
                "the use of a quota is not known yet" if reason is NotRun.QUOTA else "the shard is too busy"
            )
            job.fail(
                TxnConflict("a transaction holds a key") if reason is NotRun.LOCKED else Unavailable(detail)
            )
            return
        if reason is NotRun.WRITES:
            job.mode = Mode.WRITES
        if reason in PAUSE_S:
            self._runtime.call_later(PAUSE_S[reason], self._gather, job)
        else:
            self._gather(job)


def _parts(jobs: list[Job]) -> Iterator[list[Job]]:
    """Divides jobs into parcels."""
    start = byte_count = 0
    for end, job in enumerate(jobs):
        if end > start and (end - start == BATCHES_MAX or byte_count + job.byte_count > PARCEL_BYTES_MAX):
            yield jobs[start:end]
            start, byte_count = end, 0
        byte_count += job.byte_count
    yield jobs[start:]


def reply_for(error: BaseException) -> bytes:
    if isinstance(error, DiskFull):
        return error_reply(OOM)
    if isinstance(error, ReadOnly):
        return error_reply(READ_ONLY)
    if isinstance(error, OutcomeUnknown):
        return error_reply(f"ERR outcome unknown: {error}")
    return error_reply(
        f"{'TRYAGAIN' if isinstance(error, NotApplied) and error.retryable else 'ERR'} {error}"
    )


def _first_run(steps: list[Step]) -> tuple[Mode, int]:
    """How many of the first steps can travel together, and how. A command that may block travels alone."""
    mode = Mode.READS
    for count, step in enumerate(steps):
        own = _mode_of(step)
        if own is Mode.WAITS:
            return (mode, count) if count else (own, 1)
        if own is Mode.WRITES:
            mode = own
    return mode, len(steps)


def _mode_of(step: Step) -> Mode:
    if isinstance(step, Multi):
        only_reads = all(_mode_of(each) is Mode.READS for each in distinct_commands(step))
        return Mode.READS if only_reads and not step.watches else Mode.WRITES
    command = COMMANDS.get(step[0].lower())
    if command is None:
        return Mode.WRITES
    flags = command.flags
    if "blocking" in flags:
        return Mode.WAITS
    return Mode.WRITES if "write" in flags or "pubsub" in flags or command.family == "scripts" else Mode.READS
