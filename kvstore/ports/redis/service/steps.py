"""Runs the steps of batches on an overlay, for a read or for a group at the leader."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, TypeVar

from kvstore.base.runtime.promises import Promise
from kvstore.errors import Fatal, KvError, Unavailable
from kvstore.node.quotas.gate import QuotaGate, error_for
from kvstore.node.replication.replica import Replica
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.database import Database, Limits
from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.engine.lua_messages import RedisCall
from kvstore.ports.redis.engine.native import NativeDatabase
from kvstore.ports.redis.engine.outcomes import PAUSE, Blocked, Unfinished, Work
from kvstore.ports.redis.engine.replies import NULL_ARRAY, OK, CommandError, Error, TooLarge, encode
from kvstore.ports.redis.engine.table import lookup
from kvstore.ports.redis.service.batch import WINDOW, Batch, Multi, Step
from kvstore.ports.redis.service.overlay import Overlay, Stopped
from kvstore.ports.redis.service.parcel import NotRun, Replies
from kvstore.ports.redis.service.scripts import Scripts
from kvstore.service.backend import Backend
from kvstore.service.guard import check_duration
from kvstore.store.quotas.use import gains_of
from kvstore.store.redis.space import FLUSHING

log = logging.getLogger("kvstore.service.redis.steps")

FULL_BYTES: Final = 1 << 20
FULL_S: Final = 0.05
"""No further step begins after this many bytes of effects and replies, or after this time."""
FULL_RECORDS: Final = 2000
"""Nor after this many written records, because replicas write a group without a pause."""
STEP_BYTES_MAX: Final = 14 << 20
"""Of one step's effects and reply together. With `FULL_BYTES` before them, they fit into a peer frame."""
REPLY_OVERHEAD_BYTES: Final = 8
WAITED_KEYS_MAX: Final = 10_000
"""Of one blocking command. The leader enters them in its index without a pause."""

OOM: Final = "OOM the disk is nearly full: only commands that free space are accepted"
_TOO_LARGE: Final = f"ERR the keys, writes and reply together are larger than {STEP_BYTES_MAX} bytes"
_MOVES: Final = frozenset(b"lmove blmove rpoplpush brpoplpush smove rename renamenx".split())
"""They carry data that is stored already, but the target's name and header take room."""

T = TypeVar("T")
Overrun = Callable[[float], str | None]
"""Gets the seconds for which a step has run. If the step must stop, returns the text of its error."""


def error_reply(text: str) -> bytes:
    """`text` begins with the code, such as `ERR`."""
    return encode(Error(text.encode()), 2)


def _only_moves(step: Step) -> bool:
    commands = step.commands if isinstance(step, Multi) else (step,)
    return all(isinstance(words, bytes) or words[0].lower() in _MOVES for words in commands)


def _never(ran_s: float) -> str | None:
    return None


class Steps:
    """Without `scripts`, nothing may be written."""

    def __init__(self, backend: Backend, replica: Replica, scripts: Scripts | None = None) -> None:
        self._backend = backend
        self._scripts = scripts
        self.overrun: Overrun = _never
        """The time limit. The caller sets it for each parcel."""
        self._step_began_s: float | None = None
        self._bytes_before_step = 0
        self._is_in_script = False
        self._now = backend.runtime.now
        self._full_at = self._now() + FULL_S
        self._reply_bytes = 0
        self._has_run = False
        self._is_flushing: dict[int, bool] = {}
        settings = backend.config.redis
        self._limits = Limits(
            backend.limits.key_bytes_max, settings.reply_bytes_max, settings.write_bytes_max
        )
        self._work = self._freed_work = 0
        self._database_number = 0
        self.overlay = Overlay(backend, replica, is_writable=scripts is not None)
        self.is_disk_full = backend.router.refuses_growth(replica)
        self._quotas = backend.router.quotas
        self._batch_mark = 0

    @property
    def has_no_bytes_left(self) -> bool:
        return self.overlay.byte_count + self._reply_bytes >= FULL_BYTES

    @property
    def is_full(self) -> bool:
        return self._has_run and (
            self.has_no_bytes_left
            or len(self.overlay.snapshot.writes) >= FULL_RECORDS
            or self._now() >= self._full_at
        )

    async def drive(self, work: Work[T]) -> T:
        """Runs `work` to its end, and lets the loop turn where it pauses. It may also yield a promise, to
        wait for that. After each pause, a step that has passed a limit gets `TooLarge` thrown into it.

        Raises: Unavailable if the replica fails or goes meanwhile."""
        snapshot = self.overlay.snapshot
        answer, term = None, snapshot.replica.led_term
        try:
            while True:
                self._check_term(term)
                snapshot.catch_up()
                problem = self._passed_limit()
                request = work.send(answer) if problem is None else work.throw(TooLarge(problem))
                if request is PAUSE or isinstance(request, Promise):
                    await (request or self._backend.turns.next())
                    answer = None
                else:
                    assert self._scripts is not None, "a script in a batch that only reads"
                    answer = await self._scripts.ask(snapshot.replica.shard, request)
                    self._is_in_script = isinstance(answer, RedisCall)
        except StopIteration as stop:
            result: T = stop.value
            return result
        except Fatal as error:
            raise snapshot.replica.read_failed(error) from error
        finally:
            # It refers to the caller, and a cycle would keep the overlay until the collector runs.
            self.overrun = _never

    def _passed_limit(self) -> str | None:
        if self._step_began_s is None:
            return None
        if self.overlay.held_bytes - self._bytes_before_step > STEP_BYTES_MAX:
            return f"{_TOO_LARGE}: nothing was written"
        shard = self.overlay.snapshot.replica.shard
        if self._is_in_script and self._scripts is not None and (reason := self._scripts.overrun(shard)):
            return f"ERR {reason}; nothing was written"
        return self.overrun(self._now() - self._step_began_s)

    def _check_term(self, term: int | None) -> None:
        """A group must stop with its term, because one of the next may be using the shard's interpreter."""
        replica = self.overlay.snapshot.replica
        if self._scripts is not None and replica.led_term != term:
            raise Unavailable(f"this node no longer leads shard {replica.shard}")

    def run(
        self, batch: Batch, after_step: Callable[[int], Work[None] | None] | None = None
    ) -> Work[Replies]:
        """Runs as many steps as there is room for. None of them waits. `after_step` gets the overlay's mark
        from before a step that had effects, and may return work to do before the next."""
        replies: list[bytes] = []
        self._batch_mark = self.overlay.mark()
        try:
            database = self._open(batch)
            for step in batch.steps:
                if self.is_full:
                    break
                mark = self.overlay.mark()
                reply = yield from self._run_step(database, step)
                replies.append(
                    reply if isinstance(reply, bytes) else encode(reply.reply_at_once, batch.protocol)
                )
                if after_step is not None and (work := after_step(mark)) is not None:
                    yield from work
                    database = self._open(batch)
        except Stopped as stop:
            return replies or stop.reason
        return replies or NotRun.NO_ROOM

    def run_blocking(self, batch: Batch) -> Work[Replies | Blocked]:
        """Runs the only step of a batch."""
        self._batch_mark = self.overlay.mark()
        try:
            reply = yield from self._run_step(self._open(batch), batch.steps[0])
        except Stopped as stop:
            return stop.reason
        if isinstance(reply, Blocked) and (count := len(reply.keys)) > WAITED_KEYS_MAX:
            reply = error_reply(f"ERR the command waits for {count} keys, and the limit is {WAITED_KEYS_MAX}")
        return [reply] if isinstance(reply, bytes) else reply

    def _open(self, batch: Batch) -> Database:
        overlay = self.overlay
        overlay.select(batch)
        is_flushing = self._is_flushing.get(batch.database)
        if is_flushing is None:
            is_flushing = (
                batch.database != WINDOW and overlay.snapshot.get(overlay.stored_key(FLUSHING)) is not None
            )
            self._is_flushing[batch.database] = is_flushing
        if is_flushing:
            raise Stopped(NotRun.FLUSHING)
        self._database_number = batch.database
        database: Database
        if batch.database == WINDOW:
            read_only = tuple(self._backend.guard.protected())
            database = NativeDatabase(overlay, self._limits, batch.protocol, self._check_put, read_only)
        else:
            database = Database(overlay, self._limits, batch.protocol)
            database.keeps_scripts = batch.database == 0
        database.is_standby = overlay.snapshot.machine.is_standby
        return database

    def _check_put(self, value_bytes: int, ttl_ms: int) -> None:
        """The limits of ordinary keys."""
        try:
            self._backend.guard.check_bytes("the value", "value_bytes_max", value_bytes)
            check_duration(ttl_ms, "the time to live", 0, self._backend.limits.ttl_ms_max)
        except KvError as error:
            raise TooLarge(f"ERR {error}") from error

    def _run_step(self, database: Database, step: Step) -> Work[bytes | Blocked]:
        """A step that fails or is stopped leaves no effects."""
        overlay = self.overlay
        if self._is_flushing[self._database_number]:
            raise Stopped(NotRun.FLUSHING)
        mark, guard_count = overlay.begin_step(), len(overlay.guards)
        database.work, database.freed_work = self._work, self._freed_work
        if pause := database.pace(1):
            yield from pause
            overlay.read_clocks()
        self._has_run = True
        self._step_began_s, self._bytes_before_step = self._now(), overlay.held_bytes
        reply: bytes | Blocked | Unfinished
        try:
            if isinstance(step, Multi):
                reply = yield from self._run_multi(database, step)
            else:
                reply = yield from run_command(database, step)
        except (Stopped, Fatal, Unavailable):
            overlay.undo(mark)
            raise
        except CommandError as error:
            overlay.undo(mark)
            reply = encode(error.reply, database.protocol)
        except Exception as error:
            log.exception("a Redis command failed unexpectedly")
            overlay.undo(mark)
            reply = error_reply(f"ERR internal error ({type(error).__name__}): nothing was written")
        finally:
            self._step_began_s, self._is_in_script = None, False
        self._work, self._freed_work = database.work, database.freed_work
        if mark and self._database_number == WINDOW and overlay.hides_a_key(mark):
            overlay.undo(mark)
            raise Stopped(NotRun.NO_ROOM)
        if isinstance(reply, Blocked):
            return reply
        if isinstance(reply, Unfinished):
            # The leader's sweep deletes the other keys (`ports/redis/service/sweeps.py`).
            overlay.put(FLUSHING, b"")
            self._is_flushing[self._database_number] = True
            reply = encode(OK, database.protocol)
        elif overlay.held_bytes - self._bytes_before_step + len(reply) > STEP_BYTES_MAX:
            overlay.undo(mark)
            while len(overlay.guards) > guard_count:
                overlay.guards.popitem()
            reply = error_reply(f"{_TOO_LARGE}: nothing was written")
        elif self.is_disk_full and overlay.adds_data(mark):
            overlay.undo(mark)
            reply = error_reply(OOM)
        elif self._quotas is not None and overlay.mark() > mark:
            is_move = self._database_number != WINDOW and _only_moves(step)
            reply = self._over_quota(self._quotas, mark, is_move) or reply
        self._reply_bytes += len(reply) + REPLY_OVERHEAD_BYTES
        return reply

    def _over_quota(self, quotas: QuotaGate, mark: int, is_move: bool) -> bytes | None:
        """Undoes a step that does not fit into a quota, and returns its error."""
        overlay = self.overlay
        growth = gains_of(overlay.changes_of_use(mark, quotas.prefixes), quotas.prefixes)
        verdict = quotas.admit_step(overlay.snapshot.replica, self, growth, is_move) if growth else True
        if verdict is True:
            return None
        overlay.undo(mark)
        if verdict is False:
            raise Stopped(NotRun.QUOTA)
        if mark > self._batch_mark:
            # The client's earlier commands may make room once they are applied.
            raise Stopped(NotRun.NO_ROOM)
        return error_reply(f"OOM {error_for(verdict)}")

    def end(self) -> None:
        """Call this once the group's op is applied, or will not be."""
        if self._quotas is not None:
            self._quotas.end_group(self.overlay.snapshot.replica, self)

    def _run_multi(self, database: Database, multi: Multi) -> Work[bytes]:
        overlay = self.overlay
        if self._database_number == WINDOW:
            # After a split some keys may lie in another shard, and then no command may run.
            for words in multi.commands:
                for key in () if isinstance(words, bytes) else lookup(words).keys(words):
                    overlay.get(key)
                    yield from database.pace(1)
        for watch in multi.watches:
            # This guards the key, and deletes it if it is overdue, which then counts as a change.
            database.written_bytes = 0
            database.find(watch.key)
            key = watch.key if self._database_number == WINDOW else layout.key_of(watch.key)
            if overlay.snapshot.has_changed(overlay.stored_key(key), watch.revision):
                return encode(NULL_ARRAY, database.protocol)
            yield from database.pace(1)
        return (yield from run_multi(database, multi.commands))
