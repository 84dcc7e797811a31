"""The commands on records in memory, behind as little of a connection as a comparison needs."""

import io
import time

from kvstore.ports.redis.engine.audience import Counts, Kind
from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.engine.outcomes import Blocked
from kvstore.ports.redis.engine.replies import OK, CommandError, Error, Status, encode
from kvstore.ports.redis.engine.table import lookup
from kvstore.ports.redis.service import messages
from tests.support.real_redis import read_reply
from tests.support.replayed_lua import Replayed, run
from tests.unit.ports.redis.engine.memory import MemoryRedis


class MemoryServer:
    def __init__(self, events=None):
        self._database = MemoryRedis(events=events).database
        self._interpreter = Replayed()
        self._queued = None
        self._is_aborted = False

    def exchange(self, commands):
        records = self._database.records
        records.now_ms = time.time_ns() // 1_000_000 - records.wall_offset_ms
        records.commit()
        self._database.freed_work = 0
        return [read_reply(io.BytesIO(self._answer(words))) for words in commands]

    def subscribe_to(self, pattern):
        self._database.records.subscribers = [counts := Counts()]
        counts.set(Kind.PATTERN, pattern, 1)

    def take_messages(self):
        """The channel and the payload of each key event since the last call."""
        published, self._database.records.published = self._database.records.published, []
        events = (messages.Stored(*each) for each in published if messages.is_event(each))
        return [message for event in events for message in messages.channels_of(event, 0)]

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
