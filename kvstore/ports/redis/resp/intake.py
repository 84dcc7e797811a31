"""Leaves long commands in their sockets while too many large writes wait for their database's shard."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from kvstore.base.runtime.promises import Promise
from kvstore.node.replication.admission import SWEEP_S, Patient
from kvstore.ports.redis.service.wire import NATIVE_DB
from kvstore.service.backend import Backend
from kvstore.store.redis.space import prefix_of

ARRIVAL_S: Final = 2.0
"""Room is reserved for an arriving command only for this long, so that slow clients do not hold up others."""
SILENCE_S: Final = 0.1
"""While no write waits for the shard, a client that sends nothing for this long loses its reservation."""


@dataclass(slots=True)
class _Reservation:
    byte_count: int
    made_at: float
    heard_at: float


class Intake:
    """The long commands of one database. Each connection, named by its id, has at most one."""

    def __init__(self, backend: Backend, database: int) -> None:
        self._backend = backend
        self._database = database
        self._waiting: deque[tuple[int, int, Promise[None]]] = deque()
        self._arriving: dict[int, _Reservation] = {}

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

    def on_input(self, connection_id: int) -> None:
        if reservation := self._arriving.get(connection_id):
            reservation.heard_at = self._backend.runtime.now()

    def release(self, connection_id: int) -> None:
        self._arriving.pop(connection_id, None)

    @property
    def _queue_name(self) -> Patient:
        return Patient(self._backend.router.shard_of(prefix_of(self._database)))

    def _resume_some(self) -> None:
        waiting, runtime = self._waiting, self._backend.runtime
        while waiting and self._reserve(*waiting[0][:2]):
            runtime.call_soon(waiting.popleft()[2].resolve, None)
        self._backend.router.admission.note_unread(self._queue_name, sum(size for _, size, _ in waiting))
        if waiting:
            runtime.call_later(SWEEP_S, self._resume_some)

    def _reserve(self, connection_id: int, byte_count: int) -> bool:
        if self._database == NATIVE_DB:
            # Database 16 spans all shards, so the command's shard is unknown until it has been read.
            return True
        admission, name, now = self._backend.router.admission, self._queue_name, self._backend.runtime.now()
        silence_s = ARRIVAL_S if admission.has_waiting(name) else SILENCE_S
        self._arriving = {
            number: each
            for number, each in self._arriving.items()
            if now < each.made_at + ARRIVAL_S and now < each.heard_at + silence_s
        }
        if admission.spare_bytes(name) <= sum(each.byte_count for each in self._arriving.values()):
            return False
        self._arriving[connection_id] = _Reservation(byte_count, now, now)
        return True
