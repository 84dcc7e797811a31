"""Gathers a connection's commands into pipelines, and keeps its replies in the order of its commands."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from kvstore.base.runtime.promises import Promise
from kvstore.node.telemetry.activity import SLOW_S
from kvstore.node.telemetry.audit import OK
from kvstore.ports.redis.engine.replies import CommandError, encode
from kvstore.ports.redis.engine.table import COMMANDS, lookup
from kvstore.ports.redis.resp.audit import begin_act
from kvstore.ports.redis.resp.shared_pipelines import SMALL_BYTES
from kvstore.ports.redis.service.wire import (
    COMMANDS_MAX,
    FLUSHED,
    NATIVE_DB,
    CommandOrMulti,
    Multi,
    Pipeline,
    distinct_commands,
)
from kvstore.store.redis.space import prefix_of

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import CommandContext, Connection

FULL_BYTES: Final = 1 << 20
"""A pipeline takes no further command once it has this size."""
SAMPLED_MAX: Final = 8
"""To find the most used keys, at most this many commands of a MULTI, and keys of a command, are sampled."""
SCRIPT_WORDS_MAX: Final = 32
"""A script may PUBLISH to a channel named by any of its keys or arguments. So before it runs, this node
counts its subscribers for each of them, up to this many."""
_RUNNING_SCRIPTS: Final = frozenset({"eval", "evalsha", "exec"})
_MINUS: Final = ord("-")
_EXEC: Final = [b"exec"]
type _Done = Callable[[BaseException | None], None]


class CommandQueue:
    """Queues one connection's commands, and hands them to `service.Redis` to run, one pipeline at a time."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._port = connection.port
        self._commands: list[CommandOrMulti] = []
        self._replies: deque[bytes | None] = deque()
        """The unsent replies, in command order. None holds the place of a command that has not run yet."""
        self._byte_count = 0
        self._cancel: Callable[..., None] | None = None
        self._done: Callable[[list[bytes]], None] | None = None
        """The callback for the replies of the pipeline that is running, if any."""
        self.blocked_in: list[bytes] | None = None
        """The blocking command that is running, if any."""
        self.used_databases: set[int] = set()
        self.answered_s = 0.0
        """When a database last answered this connection."""

    @property
    def is_empty(self) -> bool:
        return not self._commands

    @property
    def is_full(self) -> bool:
        return len(self._replies) >= COMMANDS_MAX or self._byte_count >= FULL_BYTES

    @property
    def is_blocked(self) -> bool:
        return self.blocked_in is not None

    def add(self, command: CommandOrMulti, byte_count: int) -> None:
        self._commands.append(command)
        self._replies.append(None)
        self._byte_count += byte_count

    def add_reply(self, encoded: bytes) -> None:
        """Send a reply after those of the queued commands."""
        if self._commands:
            self._replies.append(encoded)
        else:
            self._connection.write(encoded)

    async def finish(self) -> None:
        """Run the queued commands in the connection's database, and write all replies."""
        connection = self._connection
        while self._commands and connection.is_open:
            replies = await self.run(connection.database, self._commands)
            # `run` stops early after large replies. The remaining commands then wait in `pause` until the
            # client has read those replies.
            self._commands = self._commands[len(replies) :]
            self._write(replies)
            if self._commands:
                await connection.pause()
                self._refuse_unauthorized()
        self._replies.clear()
        self._commands, self._byte_count = [], 0

    async def run(self, database: int, commands: list[CommandOrMulti]) -> list[bytes]:
        """Run some leading `commands` and return their replies: at least one, unless the client has gone."""
        connection, port = self._connection, self._port
        connection.flush()
        receivers: dict[bytes, int] = {}
        if not port.subscriptions.is_empty:
            receivers = await port.subscriptions.receivers(self._channels_of(commands))
        if not connection.is_open:
            return []
        context = connection.new_context()
        answer: Promise[list[bytes]] = Promise()
        self._send(context, Pipeline(database, connection.protocol, commands), answer.resolve)
        replies = await answer
        if receivers:
            port.subscriptions.on_counted(database)
        self._record(context, database, commands, replies)
        return replies

    def start_single(self, done: _Done) -> bool:
        """Do the work of `finish` without a coroutine, and call `done` with its exception or None. Return
        False and do nothing, unless the queue holds just one small command that can be sent at once."""
        connection, commands = self._connection, self._commands
        if len(self._replies) != 1 or self._byte_count >= FULL_BYTES:
            return False
        if not self._port.subscriptions.is_empty and _may_publish(commands[0]):
            return False
        connection.flush()
        self.send_single(connection.new_context(), commands, done)
        return True

    def take_shareable(self) -> list[bytes] | None:
        """If the queue holds just one command, and it may share a pipeline with commands of other
        connections, remove and return it."""
        database = self._connection.database
        if len(self._replies) != 1 or self._byte_count > SMALL_BYTES or database == NATIVE_DB:
            return None
        words = self._commands[0]
        if not isinstance(words, list) or words[0] not in self._port.shareable:
            return None
        self._replies.clear()
        self._commands, self._byte_count = [], 0
        self.used_databases.add(database)
        return words

    def send_single(self, context: CommandContext, commands: list[CommandOrMulti], done: _Done) -> None:
        connection, database = self._connection, self._connection.database

        def on_replies(replies: list[bytes]) -> None:
            self._replies.clear()
            self._commands, self._byte_count = [], 0
            try:
                self._record(context, database, commands, replies)
                if connection.is_open:
                    connection.write(replies[0])
            except Exception as error:  # noqa: BLE001 - passed on, so that only this connection fails
                done(error)
            else:
                done(None)

        self._send(context, Pipeline(database, connection.protocol, commands), on_replies)

    def end_wait(self) -> None:
        """Make a running blocking command reply now, as if it had timed out. Any other running command gets a
        shorter time limit, because the client may have disconnected."""
        if self._cancel:
            self._cancel(True)

    def cancel(self) -> None:
        """Abandon all commands, because the connection has closed."""
        self._commands, self._replies = [], deque()
        if self._cancel:
            self._cancel()
            self._on_replies([])

    def _send(self, context: CommandContext, pipeline: Pipeline, done: Callable[[list[bytes]], None]) -> None:
        self._done = done
        self.used_databases.add(pipeline.database)
        cancel = self._port.service.run(context, pipeline, self._on_replies, self._connection.opened_s)
        # The service may have answered already.
        if self._done is done:
            self._cancel = cancel
            if self._connection.is_ending:
                self.end_wait()

    def _on_replies(self, replies: list[bytes]) -> None:
        done, self._done, self._cancel = self._done, None, None
        if done is not None:
            done(replies)

    def _record(
        self, context: CommandContext, database: int, commands: list[CommandOrMulti], replies: list[bytes]
    ) -> None:
        self.answered_s = self._port.now()
        self.measure(context, database, commands, replies)
        if self.answered_s - context.started_s >= SLOW_S and replies and self.blocked_in is None:
            self.note_slow(context, database, commands[: len(replies)], replies)

    def measure(
        self,
        context: CommandContext,
        database: int,
        commands: list[CommandOrMulti],
        replies: list[bytes],
        *,
        is_shared: bool = False,
    ) -> None:
        """Enter the answered commands into the metrics, the sample of keys and the audit log."""
        port, count = self._port, len(replies)
        activity, seconds = port.backend.activity, port.now() - context.started_s
        activity.note_all(
            range(count), lambda at: () if replies[at][:1] == b"-" else _sampled_keys(database, commands[at])
        )
        if self.blocked_in is not None:
            if replies:
                port.refusals.on_error(lookup(self.blocked_in).name, database, replies[0])
            return
        port.durations.observe(seconds)
        has_scripts = False
        for command, reply in zip(commands, replies, strict=False):
            words = command if isinstance(command, list) else _EXEC
            name = (COMMANDS.get(words[0].lower()) or lookup(words)).name
            port.command_seconds[name] += seconds if is_shared else seconds / count
            has_scripts |= name in _RUNNING_SCRIPTS
            if reply[0] == _MINUS:
                port.refusals.on_error(name, database, reply)
        if has_scripts:
            self._audit_scripts(context, replies)

    def note_slow(
        self, context: CommandContext, database: int, commands: list[CommandOrMulti], replies: list[bytes]
    ) -> None:
        port, seconds = self._port, self.answered_s - context.started_s
        # Log only OK, OOM or ERR, because a script could put user data into an error code.
        error = next((reply for reply in replies if reply[:1] == b"-"), None)
        status = "OK" if error is None else "OOM" if error.startswith(b"-OOM ") else "ERR"
        name, key = _name_and_key(database, commands)
        port.backend.activity.note_slow("redis", name, status, seconds, context.caller.name, key)
        port.slow_log.note(self._connection, context.caller.name, commands, seconds)

    def _audit_scripts(self, context: CommandContext, replies: list[bytes]) -> None:
        for at, reply in enumerate(replies):
            if reply.startswith(FLUSHED):
                replies[at] = reply.removeprefix(FLUSHED)
                begin_act(self._connection, COMMANDS[b"flushdb"], context).note(script=True).end(OK)

    def _write(self, replies: list[bytes]) -> None:
        waiting, write = self._replies, self._connection.write
        for reply in replies if self._connection.is_open else ():
            waiting.popleft()
            write(reply)
            while waiting and (ready := waiting[0]) is not None:
                waiting.popleft()
                write(ready)

    def _refuse_unauthorized(self) -> None:
        """Check the queued commands again: grants may have changed while the client was slow to read."""
        commands, replies = iter(self._commands), self._replies
        self._commands, self._replies = [], deque()
        for reply in replies:
            if reply is None:
                command = next(commands)
                try:
                    self._connection.authorize(distinct_commands(command))
                except CommandError as error:
                    self.add_reply(encode(error.reply, self._connection.protocol))
                else:
                    self.add(command, 0)
            else:
                self.add_reply(reply)

    def _channels_of(self, commands: list[CommandOrMulti]) -> Iterator[bytes]:
        bytes_max, byte_count = self._port.backend.limits.key_bytes_max, 0
        for words in (
            words for command in commands if _may_publish(command) for words in _commands_of(command)
        ):
            name = words[0].lower()
            if name in (b"publish", b"spublish"):
                yield words[1]
            elif name.startswith(b"eval") and byte_count < FULL_BYTES:
                guesses = [word for word in words[3 : 3 + SCRIPT_WORDS_MAX] if len(word) <= bytes_max]
                yield from guesses
                byte_count += sum(map(len, guesses))


def _sampled_keys(database: int, command: CommandOrMulti) -> list[tuple[bytes, bool]]:
    """Return the stored form of a command's first keys, and whether the command writes them."""
    prefix = b"" if database == NATIVE_DB else prefix_of(database)
    uses = []
    for words in islice(_commands_of(command), SAMPLED_MAX):
        with suppress(CommandError):
            spec = lookup(words)
            for key in spec.keys(words)[:SAMPLED_MAX]:
                uses.append((prefix + key, "write" in spec.flags))
    return uses


def _name_and_key(database: int, commands: list[CommandOrMulti]) -> tuple[str, bytes | None]:
    """Return a name for the list of slow requests, and the key if there is one command with one key."""
    first = commands[0]
    if len(commands) > 1 or isinstance(first, Multi):
        return "pipeline" if len(commands) > 1 else "exec", None
    uses = _sampled_keys(database, first)
    return lookup(first).name, uses[0][0] if len(uses) == 1 else None


def _may_publish(command: CommandOrMulti) -> bool:
    return any(
        words[0].lower().startswith((b"publish", b"spublish", b"eval"))
        for words in distinct_commands(command)
    )


def _commands_of(command: CommandOrMulti) -> Iterable[list[bytes]]:
    if isinstance(command, Multi):
        return (words for words in command.commands if not isinstance(words, bytes))
    return (command,)
