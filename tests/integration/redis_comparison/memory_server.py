"""The commands on records in memory, behind as little of a connection as a comparison needs."""

import io
import time

from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.engine.outcomes import Blocked
from kvstore.ports.redis.engine.replies import OK, CommandError, Error, Status, encode
from kvstore.ports.redis.engine.table import lookup
from tests.support.real_redis import read_reply
from tests.unit.ports.redis.engine.memory import MemoryRedis
from tests.unit.ports.redis.lua.replayed import Replayed, run


class MemoryServer:
    def __init__(self):
        self._database = MemoryRedis().database
        self._interpreter = Replayed()
        self._queued = None
        self._is_aborted = False

    def exchange(self, commands):
        records = self._database.records
        records.now_ms = time.time_ns() // 1_000_000 - records.wall_offset_ms
        records.commit()
        self._database.freed_work = 0
        return [read_reply(io.BytesIO(self._answer(words))) for words in commands]

    def _answer(self, words):
        database = self._database
        match words[0]:
            case b"HELLO":
                database.protocol = int(words[1])
            case b"MULTI":
                self._queued, self._is_aborted = [], False
            case b"DISCARD":
                self._queued = None
            case b"EXEC":
                queued, self._queued = self._queued, None
                if self._is_aborted:
                    return encode(Error(b"EXECABORT Transaction discarded because of previous errors."), 2)
                return run(run_multi(database, queued), self._interpreter)
            case _ if self._queued is not None:
                return encode(self._queue(words), 2)
            case _:
                outcome = run(run_command(database, words), self._interpreter)
                return encode(outcome.reply, database.protocol) if isinstance(outcome, Blocked) else outcome
        return encode(OK, 2)

    def _queue(self, words):
        try:
            lookup(words)
        except CommandError as error:
            self._is_aborted = True
            return error.reply
        self._queued.append(words)
        return Status(b"QUEUED")
