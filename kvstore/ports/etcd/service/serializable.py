"""Serializable reads that never go behind what this port has shown, as long as it reaches a leader.

A member of etcd answers a write after it has applied it, so its later reads show that write. Here the leader
answers, and the local replica may be behind. A read that finds it so is repeated as a linearizable one.
It waits for an election, and takes what the node has only after `LEADERLESS_S` without a leader, or if
the leader is silent shortly before its deadline.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.runtime.protocols import Runtime
from kvstore.node.replication.calls import ReadAnswer, ReadDone
from kvstore.ports.etcd.service.space import Space
from kvstore.store.etcd.ops import TreeResult
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.results import OK, Result, code_of

POLL_S: Final = 0.05
WAIT_SHARE: Final = 0.75
"""A read waits for an election for at most this share of its time."""


class SerializableRead:
    def __init__(
        self, runtime: Runtime, space: Space, query: EtcdRead, deadline: float, done: ReadDone[Result]
    ) -> None:
        self._runtime = runtime
        self._space = space
        self._query = query
        self._deadline = deadline
        wait_s = WAIT_SHARE * (deadline - runtime.now())
        self._last_poll_s = runtime.now() + wait_s - POLL_S
        self._done = done
        self._shown_revision = space.shown_revision
        self._is_waiting = False

    def start(self) -> None:
        self._space.read_then(self._query, self._deadline, "stale", self._on_stale)

    def _on_stale(self, answer: ReadAnswer[Result] | None, error: BaseException | None) -> None:
        if answer is None or not self._is_behind(answer.value) or self._gives_up():
            self._done(answer, error)
        else:
            self._is_waiting = True
            self._runtime.call_later(POLL_S, self._check_leader)
            self._space.read_then(self._query, self._deadline, "linearizable", self._on_current)

    def _is_behind(self, result: Result) -> bool:
        return code_of(result) == OK and TreeResult(*result).revision < self._shown_revision

    def _gives_up(self) -> bool:
        is_late = self._runtime.now() >= self._last_poll_s
        return self._space.is_leader_silent if is_late else self._space.lacks_leader

    def _on_current(self, answer: ReadAnswer[Result] | None, error: BaseException | None) -> None:
        if self._is_waiting:
            self._is_waiting = False
            self._done(answer, error)

    def _check_leader(self) -> None:
        if self._is_waiting and self._gives_up():
            self._is_waiting = False
            self._space.read_then(self._query, self._deadline, "stale", self._done)
        elif self._is_waiting:
            self._runtime.call_later(POLL_S, self._check_leader)
