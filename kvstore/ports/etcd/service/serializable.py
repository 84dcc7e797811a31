"""Serializable reads that never go behind what this port has shown, as long as it reaches a leader.

A member of etcd answers a write after it has applied it, so its later reads show that write. Here the leader
answers, and the local replica may be behind. A read that finds it so is repeated as a linearizable one.
It waits for an election, and takes what the node has only after `LEADERLESS_S` without a leader, or if
the leader is silent shortly before its deadline. A short read ends before a heartbeat is overdue, so a leader
also counts as silent if it has not been heard since the read began.
"""

from typing import Final

from kvstore.base.runtime.protocols import Runtime, Timer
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
        self._began_s = runtime.now()
        self._wait_ends_s = self._began_s + WAIT_SHARE * (deadline - self._began_s)
        self._done = done
        self._shown_revision = space.shown_revision
        self._wait: Timer | None = None
        """Set while the read waits for the leader."""

    def start(self) -> None:
        self._space.read_then(self._query, self._deadline, "stale", self._on_stale)

    def _on_stale(self, answer: ReadAnswer[Result] | None, error: BaseException | None) -> None:
        if answer is None or not self._is_behind(answer.value) or self._gives_up():
            self._done(answer, error)
        else:
            left_s = max(0.0, self._wait_ends_s - self._runtime.now())
            self._wait = self._runtime.call_later(left_s, self._read_again)
            self._runtime.call_later(POLL_S, self._check_leader)
            self._space.read_then(self._query, self._deadline, "linearizable", self._on_current)

    def _is_behind(self, result: Result) -> bool:
        return code_of(result) == OK and TreeResult(*result).revision < self._shown_revision

    def _gives_up(self) -> bool:
        is_late = self._runtime.now() >= self._wait_ends_s - POLL_S
        return self._space.is_leader_silent() if is_late else self._space.lacks_leader

    def _on_current(self, answer: ReadAnswer[Result] | None, error: BaseException | None) -> None:
        if self._end_wait():
            self._done(answer, error)

    def _check_leader(self) -> None:
        if self._wait is not None and self._gives_up():
            self._end_wait()
            self._space.read_then(self._query, self._deadline, "stale", self._done)
        elif self._wait is not None:
            self._runtime.call_later(POLL_S, self._check_leader)

    def _read_again(self) -> None:
        """The replica may have caught up, also by the last message of a leader that is silent now."""
        self._space.read_then(self._query, self._deadline, "stale", self._on_stale_again)

    def _on_stale_again(self, answer: ReadAnswer[Result] | None, _: BaseException | None) -> None:
        is_silent = self._space.is_leader_silent(self._runtime.now() - self._began_s)
        if answer is not None and (is_silent or not self._is_behind(answer.value)):
            self._on_current(answer, None)

    def _end_wait(self) -> bool:
        """False if the wait has ended before."""
        wait, self._wait = self._wait, None
        if wait is not None:
            wait.cancel()
        return wait is not None
