"""Runs one command, or one MULTI."""

from collections.abc import Sequence
from typing import Final, cast

import kvstore.ports.redis.engine.commands  # noqa: F401 - fills the table
from kvstore.ports.redis.engine.calls import call, encode_paced, encode_scalar, joined
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.outcomes import Blocked, Unfinished, Work
from kvstore.ports.redis.engine.replies import Error, Reply, Status, TooLarge, encode
from kvstore.ports.redis.engine.table import Arguments

_NO_REPLY: Final = (Blocked, Unfinished)
_UNDONE: Final = b"nothing was written"


def run_command(database: Database, words: Arguments) -> Work[bytes | Blocked | Unfinished]:
    """Returns the encoded reply. A command that fails leaves no writes."""
    database.written_bytes, database.is_atomic = 0, False
    database.expired.clear()
    mark = database.records.mark()
    try:
        outcome = yield from call(database, words)
        if type(outcome) is bytes or type(outcome) is Status or type(outcome) is int:
            return encode_scalar(database, outcome, 0)
        if isinstance(outcome, _NO_REPLY):
            return outcome
        return (yield from encode_paced(database, outcome, 0))
    except TooLarge as error:
        return _undo(database, mark, error)


def run_multi(database: Database, commands: Sequence[Arguments | bytes]) -> Work[bytes]:
    """Runs the commands of a MULTI and returns EXEC's encoded reply. The caller has checked the WATCHed keys.

    An item of type `bytes` is the reply to a command that the connection answered itself. A failing command
    does not undo the others, unless it exceeds a limit: then nothing is written, and EXEC fails."""
    database.written_bytes, database.is_atomic = 0, True
    database.has_run_script = False
    database.expired.clear()
    mark = database.records.mark()
    parts = [b"*%d\r\n" % len(commands)]
    size_bytes = len(parts[0])
    try:
        for words in commands:
            if isinstance(words, bytes):
                parts.append(words)
            else:
                reply = cast("Reply", (yield from call(database, words)))
                parts.append((yield from encode_paced(database, reply, size_bytes)))
            size_bytes += len(parts[-1])
            database.check_reply(size_bytes)
            yield from database.pace(1)
        return (yield from joined(parts))
    except TooLarge as error:
        return _undo(database, mark, error)


def _undo(database: Database, mark: int, error: TooLarge) -> bytes:
    text = error.reply.text
    if database.records.mark() > mark and _UNDONE not in text:
        text += b"; " + _UNDONE
    database.records.undo(mark)
    database.is_refused = True
    return encode(Error(text), database.protocol)
