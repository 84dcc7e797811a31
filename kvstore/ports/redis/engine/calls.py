"""Calls the handler of one command: for a client, inside a MULTI, or from a script."""

from types import GeneratorType, NoneType
from typing import Final, cast

from kvstore.ports.redis.engine.database import READ_ONLY, Database
from kvstore.ports.redis.engine.outcomes import PAUSE, Blocked, Outcome, Work
from kvstore.ports.redis.engine.replies import (
    CommandError,
    Encoded,
    Reply,
    Status,
    TooLarge,
    encode,
    encode_in_pieces,
)
from kvstore.ports.redis.engine.table import Arguments, lookup

_IN_ONE_PIECE: Final = frozenset({bytes, int, Status, Encoded, NoneType})


def call(database: Database, words: Arguments) -> Work[Outcome]:
    """An error is returned as a reply, and the command's writes are undone. Only `TooLarge` is raised.

    While `database.is_atomic`, the outcome is always a reply.
    """
    mark = database.records.mark()
    database.reply_bytes, overdue_count = 0, len(database.overdue)
    try:
        command = lookup(words)
        if command.handler is None:
            raise CommandError(f"ERR '{command.name}' belongs to the connection, and is not allowed here")
        if database.is_standby and "write" in command.flags:
            raise CommandError(READ_ONLY)
        result = command.handler(database, words[command.name_words :])
        outcome = cast("Outcome", (yield from result) if isinstance(result, GeneratorType) else result)
    except TooLarge:
        raise
    except CommandError as error:
        database.records.undo(mark)
        # The error may tell that a key is gone, so no later read may find it.
        for name in database.overdue[overdue_count:]:
            database.find(name)
            yield from database.pace()
        return error.reply
    if not database.is_atomic:
        return outcome
    database.records.merge()
    return outcome.reply_at_once if isinstance(outcome, Blocked) else outcome


def encode_paced(database: Database, reply: Reply, size_bytes: int) -> Work[bytes]:
    """`size_bytes` of the limit are taken already."""
    if type(reply) in _IN_ONE_PIECE:
        encoded = encode(reply, database.protocol)
        database.check_reply(size_bytes + len(encoded))
        return encoded
    pieces: list[bytes] = []
    for piece in encode_in_pieces(reply, database.protocol):
        size_bytes += len(piece)
        database.check_reply(size_bytes)
        if pieces:
            yield PAUSE
        pieces.append(piece)
    return b"".join(pieces)
