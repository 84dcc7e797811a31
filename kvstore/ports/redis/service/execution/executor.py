"""Runs a batch of commands on a snapshot of the replica, within limits on time and size."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, TypeVar

from kvstore import levels
from kvstore.base.runtime.promises import Promise
from kvstore.errors import Fatal, KvError, Unavailable
from kvstore.node.quotas.gate import Outcome, QuotaGate
from kvstore.node.replication.replica import Replica
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.calls import encode_scalar
from kvstore.ports.redis.engine.database import SLICE_WORK_MAX, Database, Limits
from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.engine.key_events import NotifyingDatabase
from kvstore.ports.redis.engine.lua_messages import Killed, RedisCall
from kvstore.ports.redis.engine.native import NativeDatabase
from kvstore.ports.redis.engine.outcomes import PAUSE, Blocked, Unfinished, Work
from kvstore.ports.redis.engine.replies import NULL_ARRAY, OK, CommandError, TooLarge, encode
from kvstore.ports.redis.engine.table import COMMANDS, lookup
from kvstore.ports.redis.service.census import Census
from kvstore.ports.redis.service.error_replies import OOM, error_reply
from kvstore.ports.redis.service.execution.overlay import Overlay, Stopped
from kvstore.ports.redis.service.scripts import Scripts
from kvstore.ports.redis.service.wire import (
    FLUSHED,
    NATIVE_DB,
    CommandOrMulti,
    Multi,
    NotRun,
    Pipeline,
    Replies,
)
from kvstore.service.backend import Backend
from kvstore.service.guard import check_duration
from kvstore.store.quotas.use import gains_of
from kvstore.store.redis.space import EVENT_SETTINGS, FLUSHING, unpack_events

log = logging.getLogger("kvstore.service.redis.steps")

FULL_BYTES: Final = 1 << 20
FULL_S: Final = 0.05
"""A batch starts no further command after `FULL_BYTES` of writes and replies, or after `FULL_S` seconds."""
FULL_RECORDS: Final = 2000
"""A batch starts no further command after this many written records: replicas apply it without yielding."""
COMMAND_BYTES_MAX: Final = 14 << 20
"""The limit on one command's writes and reply, so that its whole batch fits in one message between nodes."""
REPLY_OVERHEAD_BYTES: Final = 8
WAITED_KEYS_MAX: Final = 10_000
"""A blocking command may wait for this many keys. The leader indexes them all in one event loop turn."""

_TOO_LARGE: Final = f"ERR the keys, writes and reply together are larger than {COMMAND_BYTES_MAX} bytes"
_MOVES: Final = frozenset(
    b"lmove blmove rpoplpush brpoplpush smove rename renamenx xreadgroup xclaim xautoclaim".split()
)
"""These commands move data that is already stored, so they may exceed a quota by a margin."""
_PLAIN_HANDLERS: Final[dict[tuple[bytes, int], Callable[..., Any] | None]] = {
    (spelling, word_count): COMMANDS[name].handler
    for name, word_count in ((b"get", 2), (b"set", 3), (b"set", 5), (b"setex", 4))
    for spelling in (name, name.upper())
}
"""The most frequent commands, by name and word count. Their handlers never pause, and return a scalar."""

T = TypeVar("T")
_Hook = Callable[[int], Work[None] | None]
Overrun = Callable[[float], str | None]
"""Takes the seconds for which a command has run, and returns an error text if it must stop."""


def _only_moves(command: CommandOrMulti) -> bool:
    commands = command.commands if isinstance(command, Multi) else (command,)
    return all(isinstance(words, bytes) or words[0].lower() in _MOVES for words in commands)


def _never(ran_s: float) -> str | None:
    return None


class Executor:
    """Runs commands on one snapshot and buffers their writes. For reads, omit `scripts` and `census`."""

    def __init__(
        self, backend: Backend, replica: Replica, scripts: Scripts | None = None, census: Census | None = None
    ) -> None:
        self._backend = backend
        self._scripts = scripts
        self.overrun: Overrun = _never
        """Decides when a command has run too long. The caller sets it for each request."""
        self._command_began_s: float | None = None
        self._bytes_before_command = 0
        self._is_in_script = False
        self._now = backend.runtime.now
        self._full_at = self._now() + FULL_S
        self._reply_bytes = 0
        self._has_run = False
        self._is_flushing: dict[int, bool] = {}
        self._event_flags: dict[int, bytes] = {}
        """The value of `notify-keyspace-events` by database number, where it is set."""
        settings = backend.config.redis
        self._limits = Limits(
            backend.limits.key_bytes_max,
            settings.reply_bytes_max,
            settings.write_bytes_max,
            backend.view.feature_level(),
        )
        self._work = self._freed_work = 0
        self._database_number = 0
        self.overlay = Overlay(backend, replica, census)
        self.is_disk_full = backend.router.refuses_growth(replica)
        self._quotas = backend.view.quotas if backend.view.quotas.prefixes else None
        self._pipeline_mark = 0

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

    def extend(self, seconds: float) -> None:
        """Lets the batch start commands for this much longer."""
        self._full_at += seconds

    async def drive(self, work: Work[T]) -> T:
        """Runs the generator `work` to its end. It may yield a pause, a promise to wait for, or a request to
        Lua. If the running command has exceeded a limit by then, `TooLarge` is thrown into it.

        Raises `Unavailable` if the replica fails or is removed meanwhile."""
        snapshot = self.overlay.snapshot
        answer, term, has_waited = None, snapshot.replica.led_term, True
        try:
            while True:
                if has_waited:
                    self._check_term(term)
                    snapshot.catch_up()
                problem = self._exceeded_limit()
                if problem is not None and self._is_in_script and self._scripts is not None:
                    self._scripts.warn_of_stop(snapshot.replica.shard, problem.partition(" ")[2])
                yielded = work.send(answer) if problem is None else work.throw(TooLarge(problem))
                if yielded is PAUSE or isinstance(yielded, Promise):
                    await (yielded or self._backend.turns.next())
                    answer, has_waited = None, True
                else:
                    assert self._scripts is not None, "a script in a pipeline that only reads"
                    asked = self._scripts.ask(snapshot.replica.shard, yielded)
                    has_waited = not asked.is_done
                    answer = await asked
                    self._is_in_script = isinstance(answer, RedisCall)
                    if isinstance(answer, Killed):
                        self._scripts.warn_of_stop(snapshot.replica.shard, answer.reason)
        except StopIteration as stop:
            result: T = stop.value
            return result
        except Fatal as error:
            raise snapshot.replica.read_failed(error) from error
        finally:
            # `overrun` refers to our caller. That reference cycle would keep the buffered writes in memory.
            self.overrun = _never

    def _exceeded_limit(self) -> str | None:
        if self._command_began_s is None:
            return None
        if self.overlay.held_bytes - self._bytes_before_command > COMMAND_BYTES_MAX:
            return f"{_TOO_LARGE}: nothing was written"
        shard = self.overlay.snapshot.replica.shard
        if self._is_in_script and self._scripts is not None and (reason := self._scripts.overrun(shard)):
            return f"ERR {reason}; nothing was written"
        return self.overrun(self._now() - self._command_began_s)

    def _check_term(self, term: int | None) -> None:
        """Raises `Unavailable` if the leader's Raft term has ended. The batch must stop then, because a batch
        of a later term may already be using the shard's only Lua interpreter."""
        replica = self.overlay.snapshot.replica
        if self._scripts is not None and replica.led_term != term:
            raise Unavailable(f"this node no longer leads shard {replica.shard}")

    def run_all(self, pipelines: list[Pipeline], after_command: _Hook | None = None) -> Work[list[Replies]]:
        """Runs the pipelines' commands until the batch is full; none may block. After each, `after_command`
        gets the savepoint from before the command, and may return work to do before the next."""
        results: list[Replies] = []
        database = None
        has_space_checks = self._scripts is not None and (self.is_disk_full or self._quotas is not None)
        for pipeline in pipelines:
            replies: list[bytes] = []
            self._pipeline_mark = self.overlay.mark()
            try:
                database = self._open(pipeline, database)
                is_plain = type(database) is Database and not (database.is_read_only or has_space_checks)
                for command in pipeline.commands:
                    if self.is_full:
                        break
                    mark = self.overlay.mark()
                    plain_reply = self._run_plain(database, command, mark) if is_plain else None
                    reply = plain_reply or (yield from self._run_command(database, command))
                    replies.append(
                        reply if isinstance(reply, bytes) else encode(reply.reply_at_once, pipeline.protocol)
                    )
                    if after_command is not None and (work := after_command(mark)) is not None:
                        yield from work
                        database = self._open(pipeline)
                results.append(replies or NotRun.NO_ROOM)
            except Stopped as stop:
                results.append(replies or stop.reason)
                database = None
        return results

    def run_blocking(self, pipeline: Pipeline, is_woken: bool = False) -> Work[Replies | Blocked]:
        """Runs a pipeline of one blocking command. Returns `Blocked` if the command must wait."""
        self._pipeline_mark = self.overlay.mark()
        try:
            database = self._open(pipeline)
            database.is_woken = is_woken
            reply = yield from self._run_command(database, pipeline.commands[0])
        except Stopped as stop:
            return stop.reason
        if isinstance(reply, Blocked) and (count := len(reply.keys)) > WAITED_KEYS_MAX:
            reply = error_reply(f"ERR the command waits for {count} keys, and the limit is {WAITED_KEYS_MAX}")
        return [reply] if isinstance(reply, bytes) else reply

    def _open(self, pipeline: Pipeline, last: Database | None = None) -> Database:
        """Selects the pipeline's database. `last` is the one opened just before, and is reused if it fits."""
        overlay = self.overlay
        overlay.select(pipeline)
        is_flushing = self._is_flushing.get(pipeline.database)
        if is_flushing is None:
            is_flushing = (
                pipeline.database != NATIVE_DB
                and overlay.snapshot.get(overlay.stored_key(FLUSHING)) is not None
            )
            if is_flushing and overlay.snapshot.machine.is_read_only:
                # A read-only cluster cannot finish the flush itself, so show the database as empty instead of
                # waiting.
                overlay.hide_keys()
                is_flushing = False
            self._is_flushing[pipeline.database] = is_flushing
            if self._scripts is not None and pipeline.database != NATIVE_DB:
                self._read_event_flags(pipeline.database)
        if is_flushing:
            raise Stopped(NotRun.FLUSHING)
        if last is not None and last.number == pipeline.database and last.protocol == pipeline.protocol:
            return last
        self._database_number = pipeline.database
        database: Database
        if pipeline.database == NATIVE_DB:
            read_only = tuple(self._backend.guard.protected())
            database = NativeDatabase(overlay, self._limits, pipeline.protocol, self._check_put, read_only)
        else:
            if pipeline.database in self._event_flags:
                flags = self._event_flags[pipeline.database]
                database = NotifyingDatabase(overlay, self._limits, pipeline.protocol, flags)
            else:
                database = Database(overlay, self._limits, pipeline.protocol)
            database.keeps_scripts = pipeline.database == 0
        database.number = pipeline.database
        database.is_read_only = overlay.snapshot.machine.is_read_only
        return database

    def _read_event_flags(self, database: int) -> None:
        """Loads the database's `notify-keyspace-events`. A later change need not abort this batch: a CONFIG
        SET that the snapshot lacks is concurrent with these commands, so they may count as coming first."""
        snapshot = self.overlay.snapshot
        record = snapshot.get(EVENT_SETTINGS[database])
        if (
            record
            and self._limits.feature_level >= levels.PUBSUB
            and not snapshot.machine.is_read_only
            and (flags := unpack_events(record[0])[1])
        ):
            self._event_flags[database] = flags

    def _check_put(self, value_bytes: int, ttl_ms: int) -> None:
        """Raises `TooLarge` if a write to database 16, the HTTP API's keys, exceeds the size or TTL limit."""
        try:
            self._backend.guard.check_bytes("the value", "value_bytes_max", value_bytes)
            check_duration(ttl_ms, "the time to live", 0, self._backend.limits.ttl_ms_max)
        except KvError as error:
            raise TooLarge(f"ERR {error}") from error

    def _run_plain(self, database: Database, command: CommandOrMulti, mark: int) -> bytes | None:
        """Runs a GET or SET without the generators of `_run_command`, which cost as much as it does. For any
        other command, a large one or an error, this leaves no writes and returns None."""
        if (
            not isinstance(command, list)
            or (handler := _PLAIN_HANDLERS.get((command[0], len(command)))) is None
            or sum(map(len, command)) >= FULL_BYTES
            or self._work >= SLICE_WORK_MAX
            or self._is_flushing[database.number]
        ):
            return None
        database.work, database.written_bytes, database.is_atomic = self._work + 1, 0, False
        try:
            reply = encode_scalar(database, handler(database, command[1:]), 0)
        except Fatal:
            raise
        except Exception:  # noqa: BLE001 - `_run_command` meets the error again, and handles it
            self.overlay.undo(mark)
            return None
        self._work, self._has_run = database.work, True
        self._reply_bytes += len(reply) + REPLY_OVERHEAD_BYTES
        return reply

    def _run_command(self, database: Database, command: CommandOrMulti) -> Work[bytes | Blocked]:
        """Runs one command or MULTI. If it fails, is stopped or exceeds a limit, its writes are undone."""
        overlay = self.overlay
        if self._is_flushing[self._database_number]:
            raise Stopped(NotRun.FLUSHING)
        mark, guard_count = overlay.begin_command(), len(overlay.guards)
        database.work, database.freed_work = self._work, self._freed_work
        if pause := database.pace(1):
            yield from pause
            overlay.read_clocks()
        self._has_run = True
        self._command_began_s, self._bytes_before_command = self._now(), overlay.held_bytes
        reply: bytes | Blocked | Unfinished
        try:
            if isinstance(command, list):
                reply = yield from run_command(database, command)
            else:
                reply = yield from self._run_multi(database, command)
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
            self._command_began_s, self._is_in_script = None, False
        self._work, self._freed_work = database.work, database.freed_work
        if mark and self._database_number == NATIVE_DB and overlay.deletes_new_key(mark):
            overlay.undo(mark)
            raise Stopped(NotRun.NO_ROOM)
        if not isinstance(reply, bytes):
            if isinstance(reply, Blocked):
                return reply
            # FLUSHDB has too many keys for one log entry. This marker makes `sweeps.py` delete the rest.
            overlay.put(FLUSHING, b"")
            self._is_flushing[self._database_number] = True
            reply = encode(OK, database.protocol)
        elif overlay.held_bytes - self._bytes_before_command + len(reply) > COMMAND_BYTES_MAX:
            overlay.undo(mark)
            while len(overlay.guards) > guard_count:
                overlay.guards.popitem()
            reply = error_reply(f"{_TOO_LARGE}: nothing was written")
        elif self.is_disk_full and overlay.adds_data(mark):
            overlay.undo(mark)
            reply = error_reply(OOM)
        elif self._quotas is not None and overlay.mark() > mark:
            is_move = self._database_number != NATIVE_DB and _only_moves(command)
            reply = self._over_quota(self._quotas, mark, is_move) or reply
        if database.is_flushed_by_script:
            database.is_flushed_by_script = False
            if overlay.mark() > mark and self._limits.feature_level >= levels.FLUSH_MARKS:
                reply = FLUSHED + reply
        self._reply_bytes += len(reply) + REPLY_OVERHEAD_BYTES
        return reply

    def _over_quota(self, quotas: QuotaGate, mark: int, is_move: bool) -> bytes | None:
        """If the command exceeds a quota, undoes it and returns its error reply. Otherwise returns None."""
        overlay = self.overlay
        growth = gains_of(overlay.changes_of_use(mark, quotas.prefixes), quotas.prefixes)
        verdict = quotas.decide_step(overlay.snapshot.replica, self, growth, is_move)
        if verdict.outcome is Outcome.ADMIT:
            return None
        overlay.undo(mark)
        if verdict.outcome is Outcome.WAIT:
            raise Stopped(NotRun.QUOTA)
        if mark > self._pipeline_mark:
            # The client's earlier commands may free quota once they are applied, so retry this one later.
            raise Stopped(NotRun.NO_ROOM)
        return error_reply(f"OOM {verdict.first_error()}")

    def end(self) -> None:
        """Releases the quota that the commands reserved. Call it once their writes are applied or failed."""
        if self._quotas is not None:
            self._quotas.end_group(self.overlay.snapshot.replica, self)

    def _run_multi(self, database: Database, multi: Multi) -> Work[bytes]:
        overlay = self.overlay
        if self._database_number == NATIVE_DB:
            # After a shard split, some keys may be in another shard. Read them all first, so that the MULTI
            # then fails before any of its commands runs.
            for words in multi.commands:
                for key in () if isinstance(words, bytes) else lookup(words).keys(words):
                    overlay.get(key)
                    yield from database.pace(1)
        for watch in multi.watches:
            # Read the key, because all keys read are checked for changes again at commit. Reading also
            # deletes the key if it has expired, which counts as a change below.
            database.written_bytes = 0
            database.find(watch.key, is_brief=True)
            key = watch.key if self._database_number == NATIVE_DB else layout.key_of(watch.key)
            if overlay.snapshot.has_changed(overlay.stored_key(key), watch.revision):
                return encode(NULL_ARRAY, database.protocol)
            yield from database.pace(1)
        database.attached_scripts = multi.scripts or {}
        try:
            return (yield from run_multi(database, multi.commands))
        finally:
            database.attached_scripts = {}
