"""Calls the handler of one command: for a client, inside a MULTI, or from a script."""

from types import GeneratorType
from typing import cast

from kvstore.redis.database import Database
from kvstore.redis.outcomes import Blocked, Outcome, Work
from kvstore.redis.replies import CommandError, TooLarge
from kvstore.redis.table import Arguments, lookup


def call(database: Database, words: Arguments) -> Work[Outcome]:
    """An error is returned as a reply, and the command's writes are undone. Only `TooLarge` is raised.

    While `database.is_atomic`, the outcome is always a reply.
    """
    mark = database.records.mark()
    database.reply_bytes = 0
    try:
        command = lookup(words)
        if command.handler is None:
            raise CommandError(
                f"ERR '{command.name}' is a command of the connection, and is not allowed here"
            )
        result = command.handler(database, words[command.name_words :])
        outcome = cast("Outcome", (yield from result) if isinstance(result, GeneratorType) else result)
    except TooLarge:
        raise
    except CommandError as error:
        database.records.undo(mark)
        return error.reply
    return outcome.reply_at_once if database.is_atomic and isinstance(outcome, Blocked) else outcome
