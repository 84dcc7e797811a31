"""Gathers a connection's commands into batches, and keeps its replies in the order of its commands."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from kvstore.base.runtime.promises import Promise
from kvstore.node.telemetry.activity import SLOW_S
from kvstore.ports.redis.engine.replies import CommandError, encode
from kvstore.ports.redis.engine.table import lookup
from kvstore.ports.redis.service.wire import (
    COMMANDS_MAX,
    NATIVE_DB,
    CommandOrMulti,
    Multi,
    Pipeline,
    distinct_commands,
)
from kvstore.store.redis.space import prefix_of

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection

FULL_BYTES: Final = 1 << 20
"""A batch takes no further command once it has this size."""
SAMPLED_MAX: Final = 8
"""The commands of a MULTI, and the keys of a command, that count as hot keys."""
SCRIPT_WORDS_MAX: Final = 32
"""A script's channels are unknown until it runs. So receivers are counted for this many of its arguments."""


class CommandQueue:
    """Has at most one batch under way."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._port = connection.port
        self._commands: list[CommandOrMulti] = []
        self._replies: deque[bytes | None] = deque()
        """The replies from the first step on, with None in the place of each step's."""
        self._byte_count = 0
        self._cancel: Callable[..., None] | None = None
        self._answer: Promise[list[bytes]] | None = None
        self.blocked_in: list[bytes] | None = None
        """The blocking command that is under way."""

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
        """Send a reply after those of the steps so far."""
        if self._commands:
            self._replies.append(encoded)
        else:
            self._connection.write(encoded)

    async def finish(self) -> None:
        """Run the steps in the connection's database, and write all replies."""
        connection = self._connection
        while self._commands and connection.is_open:
            replies = await self.run(connection.database, self._commands)
            # After large replies the other steps have not run, so that a slow reader holds them up.
            self._commands = self._commands[len(replies) :]
            self._write(replies)
            if self._commands:
                await connection.pause()
                self._refuse_unauthorized()
        self._replies.clear()
        self._commands, self._byte_count = [], 0

    async def run(self, database: int, commands: list[CommandOrMulti]) -> list[bytes]:
        """Return the replies to the first steps: at least one, unless the connection is closed."""
        connection, port = self._connection, self._port
        connection.flush()
        receivers: dict[bytes, int] = {}
        if not port.subscriptions.is_empty:
            receivers = await port.subscriptions.receivers(self._channels_of(commands))
        if not connection.is_open:
            return []
        context = connection.new_context()
        pipeline = Pipeline(database, connection.protocol, commands, receivers)
        answer: Promise[list[bytes]] = Promise()
        self._answer = answer
        self._cancel = port.service.run(context, pipeline, answer.resolve)
        if connection.is_ending:
            self.end_wait()
        replies = await answer
        self._cancel = self._answer = None
        if receivers:
            port.subscriptions.on_counted(database)
        activity, seconds = port.backend.activity, port.now() - context.started_s
        activity.note_all(
            range(len(replies)),
            lambda at: () if replies[at][:1] == b"-" else _uses_of(database, commands[at]),
        )
        if not self.is_blocked:
            port.durations.observe(seconds)
            if seconds >= SLOW_S and replies:
                # Other codes are not shown, because a script can put a value in their place.
                error = next((reply for reply in replies if reply[:1] == b"-"), None)
                status = "OK" if error is None else "OOM" if error.startswith(b"-OOM ") else "ERR"
                name, key = _summary_of(database, commands[: len(replies)])
                activity.note_slow("redis", name, status, seconds, context.caller.name, key)
        return replies

    def end_wait(self) -> None:
        """Make a blocking command answer now, as at its timeout. A long read gets less time."""
        if self._cancel and self._answer and not self._answer.is_done:
            self._cancel(True)

    def cancel(self) -> None:
        """The connection is closed."""
        self._commands, self._replies = [], deque()
        if self._cancel and self._answer and not self._answer.is_done:
            self._cancel()
            self._answer.resolve([])

    def _write(self, replies: list[bytes]) -> None:
        waiting, write = self._replies, self._connection.write
        for reply in replies if self._connection.is_open else ():
            waiting.popleft()
            write(reply)
            while waiting and (ready := waiting[0]) is not None:
                waiting.popleft()
                write(ready)

    def _refuse_unauthorized(self) -> None:
        """The steps have waited for the client, and grants may have changed meanwhile."""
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
            if name == b"publish":
                yield words[1]
            elif name.startswith(b"eval") and byte_count < FULL_BYTES:
                guesses = [word for word in words[3 : 3 + SCRIPT_WORDS_MAX] if len(word) <= bytes_max]
                yield from guesses
                byte_count += sum(map(len, guesses))


def _uses_of(database: int, command: CommandOrMulti) -> Iterator[tuple[bytes, bool]]:
    """The first keys of a step in the form of `Activity`, and whether each is written."""
    prefix = b"" if database == NATIVE_DB else prefix_of(database)
    for words in islice(_commands_of(command), SAMPLED_MAX):
        with suppress(CommandError):
            spec = lookup(words)
            yield from ((prefix + key, "write" in spec.flags) for key in spec.keys(words)[:SAMPLED_MAX])


def _summary_of(database: int, commands: list[CommandOrMulti]) -> tuple[str, bytes | None]:
    """The name of a batch, and its key if it is a single command with one key."""
    first = commands[0]
    if len(commands) > 1 or isinstance(first, Multi):
        return "pipeline" if len(commands) > 1 else "exec", None
    uses = list(_uses_of(database, first))
    return lookup(first).name, uses[0][0] if len(uses) == 1 else None


def _may_publish(command: CommandOrMulti) -> bool:
    return any(words[0].lower().startswith((b"publish", b"eval")) for words in distinct_commands(command))


def _commands_of(command: CommandOrMulti) -> Iterator[list[bytes]]:
    if isinstance(command, Multi):
        yield from (words for words in command.commands if not isinstance(words, bytes))
    else:
        yield command
