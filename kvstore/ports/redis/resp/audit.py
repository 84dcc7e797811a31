"""The audit lines of the commands that have the flag `audited`."""

from collections.abc import Awaitable
from typing import TYPE_CHECKING

from kvstore.node.telemetry.audit import UNKNOWN, Act
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.engine.table import Command
from kvstore.ports.redis.service.error_replies import outcome_of

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import CommandContext, Connection


def begin_act(connection: Connection, command: Command, context: CommandContext | None = None) -> Act:
    """Begins the command's audit line. It omits the arguments, because one may be a password that was typed
    by mistake."""
    action = f"redis {command.name.replace('|', ' ')}"
    act = connection.port.backend.begin_act(context or connection.new_context(), action)
    return act.note(database=connection.database if command.name == "flushdb" else None)


async def audited[T](connection: Connection, command: Command, work: Awaitable[T]) -> T:
    """Awaits a command that the connection answers itself, and writes its audit line."""
    with begin_act(connection, command) as act:
        try:
            reply = await work
        except CommandError as error:
            act.end(outcome_of(b"-" + error.reply.text))
            raise
        if "write" in command.flags and not connection.is_open:
            act.end(UNKNOWN)
        return reply
