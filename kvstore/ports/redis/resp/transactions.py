"""MULTI, EXEC, DISCARD, WATCH and UNWATCH. The connection buffers a transaction until EXEC."""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from kvstore.base.runtime.promises import Promise
from kvstore.ports.redis.engine.replies import (
    NULL_ARRAY,
    OK,
    CommandError,
    Error,
    Reply,
    TooLarge,
    Verbatim,
    WrongArity,
    encode,
)
from kvstore.ports.redis.engine.requests import ARGUMENT_BYTES
from kvstore.ports.redis.engine.table import Arguments, Command, lookup
from kvstore.ports.redis.resp.audit import begin_act
from kvstore.ports.redis.resp.client_commands import database_of
from kvstore.ports.redis.resp.handlers import ANSWERED, HANDLERS, Answered, handles
from kvstore.ports.redis.resp.info import with_key_count
from kvstore.ports.redis.resp.pubsub import PUBLISHING
from kvstore.ports.redis.service.checks import may_use
from kvstore.ports.redis.service.error_replies import ABORTED, outcome_of
from kvstore.ports.redis.service.wire import NATIVE_DB, Multi, Watch

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import CommandContext, Connection

_QUEUED: Final = b"+QUEUED\r\n"
_DISCARDED: Final = "EXECABORT Transaction discarded because of"


class Transaction:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.clear()

    def clear(self) -> None:
        self.is_open = False
        self.commands: list[list[bytes] | bytes] = []
        self.local_indexes: list[int] = []
        """The indexes in `commands` of the local commands, which the connection answers itself."""
        self.audited: dict[int, Command] = {}
        """The commands that write an audit line, by their index in `commands`."""
        self._first_write_index: int | None = None
        self.has_errors = False
        self.watches: dict[tuple[int, bytes], int] = {}
        """The shard's revision at the time of each WATCH, by database and key."""
        self.is_watch_broken = False
        """True if a WATCH returned an error. EXEC must then abort, because the client may have sent EXEC
        before it saw the error."""
        self.byte_count = 0

    def on_refused(self, name: bytes, error: CommandError) -> Reply:
        """Note that a command was refused, and return its error reply. For an oversized command, `name` is
        empty."""
        if name == b"exec":
            self.clear()
            return Error(b"%b: %b" % (_DISCARDED.encode(), error.reply.text.removeprefix(b"ERR ")))
        self.has_errors = self.is_open
        if name == b"watch" and not isinstance(error, WrongArity):
            self.is_watch_broken = True
        return error.reply

    def queue(self, command: Command, words: list[bytes], byte_count: int) -> None:
        try:
            self._check(command, words)
            if command.name in PUBLISHING:
                byte_count += len(words[1])  # The pipeline repeats the channel, with its subscriber count.
            self.grow(byte_count)
        except CommandError:
            self.has_errors = True
            raise
        if command.handler is None:
            self.local_indexes.append(len(self.commands))
        if self._first_write_index is None and "write" in command.flags:
            self._first_write_index = len(self.commands)
        if "audited" in command.flags:
            self.audited[len(self.commands)] = command
        self.commands.append(words)
        self._connection.pipeline.add_reply(_QUEUED)

    def _check(self, command: Command, words: list[bytes]) -> None:
        """Raises `CommandError` for commands that would change the connection's state inside a MULTI."""
        is_refused = "no_multi" in command.flags
        if command.name == "select":
            with suppress(CommandError):
                is_refused = database_of(words[1]) != self._connection.database
        if is_refused:
            raise CommandError("ERR Command not allowed inside a transaction")

    def grow(self, byte_count: int) -> None:
        """Adds to the transaction's size. Raises `CommandError` if that would exceed its limit."""
        connection, total = self._connection, self.byte_count + byte_count
        if total > connection.port.backend.config.redis.write_bytes_max:
            raise connection.too_large("transaction", b"exec", total)
        self.byte_count = total

    async def answer_local(self) -> dict[int, bytes]:
        """Runs the MULTI's commands that need no database, and puts their replies in their place.

        An `INFO keyspace` must reflect the MULTI's earlier writes, which have not run yet, so a DBSIZE takes
        its place. Returns these INFO texts by index, and `_with_infos` later puts DBSIZE's counts in them."""
        connection, infos = self._connection, {}
        await connection.pipeline.finish()
        for index in self.local_indexes:
            if not connection.is_open:
                break
            commands, words = self.commands, self.commands[index]
            assert isinstance(words, list)
            connection.authorize([words])
            reply = await self._answer(lookup(words), words)
            encoded = commands[index] = await connection.encoded(reply)
            if isinstance(reply, Verbatim) and self._counts_own_writes(index, words):
                commands[index], infos[index] = [b"dbsize"], reply.text
            self.grow(len(encoded) - sum(map(len, words)) - ARGUMENT_BYTES * (len(words) - 1))
            await connection.pause()
        return infos

    async def _answer(self, command: Command, words: list[bytes]) -> Reply:
        try:
            reply = await HANDLERS[command.name](self._connection, words[command.name_words :])
        except TooLarge:
            raise
        except CommandError as error:
            return error.reply
        assert not isinstance(reply, Answered)
        return reply

    def _counts_own_writes(self, index: int, words: list[bytes]) -> bool:
        connection = self._connection
        return (
            self._first_write_index is not None
            and self._first_write_index < index
            and lookup(words).name == "info"
            and b"keyspace" in map(bytes.lower, words)
            and connection.database != NATIVE_DB
            and may_use(connection.caller, connection.database)
        )


@handles("multi")
async def multi(connection: Connection, arguments: Arguments) -> Reply:
    if connection.transaction.is_open:
        raise CommandError("ERR MULTI calls can not be nested")
    connection.transaction.is_open = True
    return OK


@handles("exec")
async def execute(connection: Connection, arguments: Arguments) -> Reply | Answered:
    transaction = connection.transaction
    if not transaction.is_open:
        raise CommandError("ERR EXEC without MULTI")
    try:
        if transaction.has_errors:
            raise CommandError(f"{_DISCARDED} previous errors.")
        if transaction.is_watch_broken:
            return NULL_ARRAY
        if any(database != connection.database for database, _ in transaction.watches):
            raise CommandError(f"{_DISCARDED}: a watched key is in another database")
        audited = transaction.audited
        infos = await transaction.answer_local() if transaction.local_indexes or audited else None
        block = Multi(transaction.commands, [Watch(key, at) for (_, key), at in transaction.watches.items()])
        connection.authorize(block.distinct)
        if infos or audited:
            context = connection.new_context()
            replies = await connection.pipeline.run(connection.database, [block])
            await _audit(connection, context, audited, b"".join(replies))
            for reply in replies:
                connection.write(await _with_infos(connection, reply, infos) if infos else reply)
        else:
            connection.pipeline.add(block, transaction.byte_count)
        return ANSWERED
    finally:
        transaction.clear()


async def _audit(
    connection: Connection, context: CommandContext, commands: dict[int, Command], reply: bytes
) -> None:
    """Writes the audit lines of the commands at these indexes of a MULTI. `reply` is that of EXEC."""
    if reply.startswith(ABORTED):
        return
    at, own = reply.find(b"\n") + 1, reply
    for index in range(max(commands, default=-1) + 1):
        if reply.startswith(b"*"):
            start, at = at, await _end_of(connection, reply, at)
            own = reply[start:at]
        if index in commands:
            begin_act(connection, commands[index], context).end(outcome_of(own))
            await connection.pause()


async def _with_infos(connection: Connection, reply: bytes, infos: dict[int, bytes]) -> bytes:
    """Completes EXEC's reply. At each index in `infos`, the shard ran DBSIZE in place of `INFO keyspace`.
    This replaces DBSIZE's reply by the prepared INFO text, updated with that key count."""
    if not reply.startswith(b"*") or reply.startswith(b"*-1"):
        return reply
    pieces, copied, at = [], 0, reply.index(b"\n") + 1
    for index in range(max(infos) + 1):
        start, at = at, await _end_of(connection, reply, at)
        if index in infos and reply.startswith(b":", start):
            count = int(reply[start + 1 : at])
            info = with_key_count(infos[index], connection.database, count)
            pieces += [reply[copied:start], encode(info, connection.protocol)]
            copied = at
    return b"".join([*pieces, reply[copied:]])


async def _end_of(connection: Connection, encoded: bytes, at: int) -> int:
    """Return the end of the reply that begins at offset `at`."""
    left = 1
    while left:
        end = encoded.index(b"\r\n", at)
        kind, rest = encoded[at : at + 1], encoded[at + 1 : end]
        at, left = end + 2, left - 1
        if kind in b"$=" and rest != b"-1":
            at += int(rest) + 2
        elif kind in b"*~%" and rest != b"-1":
            left += int(rest) * (2 if kind == b"%" else 1)
        await connection.pause()
    return at


@handles("discard")
async def discard(connection: Connection, arguments: Arguments) -> Reply:
    if not connection.transaction.is_open:
        raise CommandError("ERR DISCARD without MULTI")
    connection.transaction.clear()
    return OK


@handles("watch")
async def watch(connection: Connection, keys: Arguments) -> Reply:
    transaction, database = connection.transaction, connection.database
    if transaction.is_open:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    try:
        revision = None
        for key in keys:
            await connection.pause()
            if (database, key) in transaction.watches or not connection.is_open:
                continue
            transaction.grow(len(key) + ARGUMENT_BYTES)
            # Keys of database 16 (the HTTP API's) may be in different shards, so each needs its own revision.
            if revision is None or database == NATIVE_DB:
                revision = await _revision(connection, [key] if database == NATIVE_DB else keys)
            transaction.watches[database, key] = revision
    except CommandError:
        transaction.is_watch_broken = True
        raise
    return OK


def _revision(connection: Connection, keys: Arguments) -> Promise[int]:
    promise: Promise[int] = Promise()

    def done(revision: int | None, error_reply: bytes | None) -> None:
        promise.settle(revision, CommandError(error_reply[1:-2]) if error_reply else None)

    connection.flush()
    connection.port.service.revision(connection.new_context(), connection.database, done, keys)
    return promise


@handles("unwatch")
async def unwatch(connection: Connection, arguments: Arguments) -> Reply:
    if not connection.transaction.is_open:
        connection.transaction.clear()
    return OK
