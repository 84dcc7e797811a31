"""Leaves long commands in their sockets while too many large writes wait for their database's shard."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvstore.base.runtime.promises import Promise
from kvstore.node.replication.admission import SWEEP_S, Patient
from kvstore.ports.redis.service.wire import NATIVE_DB
from kvstore.service.backend import Backend
from kvstore.store.redis.space import prefix_of

LONG_BYTES: Final = 256 << 10
"""An argument waits only if more than this is still to come, which is the size of one read from a socket."""


class Intake:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._waiting: dict[int, deque[tuple[int, Promise[None]]]] = {}
        """The sizes and the promises of the commands that wait, by database and oldest first."""

    def has_room(self, database: int) -> bool:
        """Database 16 always has room, because its shard is unknown until the command has been read."""
        return database == NATIVE_DB or (database not in self._waiting and self._spare_bytes(database) > 0)

    def wait(self, database: int, byte_count: int) -> Promise[None]:
        """Return a promise that resolves when the rest of a command of this size may be read."""
        if database not in self._waiting:
            self._waiting[database] = deque()
            self._backend.runtime.call_later(SWEEP_S, self._resume_some, database)
        turn: Promise[None] = Promise()
        self._waiting[database].append((byte_count, turn))
        return turn

    def _resume_some(self, database: int) -> None:
        waiting, spare_bytes = self._waiting[database], self._spare_bytes(database)
        while waiting and spare_bytes > 0:
            byte_count, turn = waiting.popleft()
            spare_bytes -= byte_count
            turn.resolve(None)
        if waiting:
            self._backend.runtime.call_later(SWEEP_S, self._resume_some, database)
        else:
            del self._waiting[database]

    def _spare_bytes(self, database: int) -> float:
        router = self._backend.router
        return router.admission.spare_bytes(Patient(router.shard_of(prefix_of(database))))
