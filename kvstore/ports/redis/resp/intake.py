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
ARRIVAL_S: Final = 2.0
"""Room is reserved for an arriving command only for this long, so that slow clients do not hold up others."""


class Intake:
    """The long commands of one database. Each connection, named by its id, has at most one."""

    def __init__(self, backend: Backend, database: int) -> None:
        self._backend = backend
        self._database = database
        self._waiting: deque[tuple[int, int, Promise[None]]] = deque()
        self._arriving: dict[int, tuple[int, float]] = {}
        """The size of each command that is being read, and the end of its reservation."""

    def try_reserve(self, connection_id: int, byte_count: int) -> bool:
        """Whether the command may be read at once."""
        return not self._waiting and self._reserve(connection_id, byte_count)

    def wait(self, connection_id: int, byte_count: int) -> Promise[None]:
        """Return a promise that resolves when the command may be read."""
        if not self._waiting:
            self._backend.runtime.call_later(SWEEP_S, self._resume_some)
        turn: Promise[None] = Promise()
        self._waiting.append((connection_id, byte_count, turn))
        return turn

    def release(self, connection_id: int) -> None:
        self._arriving.pop(connection_id, None)

    def _resume_some(self) -> None:
        waiting, runtime = self._waiting, self._backend.runtime
        while waiting and self._reserve(*waiting[0][:2]):
            runtime.call_soon(waiting.popleft()[2].resolve, None)
        if waiting:
            runtime.call_later(SWEEP_S, self._resume_some)

    def _reserve(self, connection_id: int, byte_count: int) -> bool:
        if self._database == NATIVE_DB:
            # Database 16 spans all shards, so the command's shard is unknown until it has been read.
            return True
        router, now = self._backend.router, self._backend.runtime.now()
        self._arriving = {number: each for number, each in self._arriving.items() if each[1] > now}
        spare_bytes = router.admission.spare_bytes(Patient(router.shard_of(prefix_of(self._database))))
        if spare_bytes <= sum(size for size, _ in self._arriving.values()):
            return False
        self._arriving[connection_id] = byte_count, now + ARRIVAL_S
        return True
