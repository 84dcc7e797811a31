"""The way to the shard that has etcd's key space. Calls follow the key space when that shard splits."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from kvstore.node.replication.calls import Answer, ReadAnswer
from kvstore.reserved import ETCD
from kvstore.runtime.promises import Promise
from kvstore.service.backend import Backend
from kvstore.service.etcd.identities import Identities
from kvstore.store import commands
from kvstore.store.etcd.ops import EtcdOpen
from kvstore.store.etcd.queries import State
from kvstore.store.etcd.space import PREFIX
from kvstore.store.results import Result, require_ok
from kvstore.types import ShardId


class Space:
    """Checks no grants. An operation must await `open` before its first call, unless `is_open`."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._router = backend.router
        self._identities = Identities(backend)
        self._resend_s_max = backend.config.sessions.lifetime_s / 2
        self.is_open = False

    @property
    def shard(self) -> ShardId:
        return self._router.shard_of(PREFIX)

    async def open(self, deadline: float) -> None:
        """Makes sure that the key space exists, and keeps as much history as this node's settings say.

        Raises: Unsupported below feature level 2, or the error of a call."""
        if self.is_open:
            return
        self._backend.guard.check_reserved(ETCD, "etcd's calls")
        settings = self._backend.config.etcd
        limits = [settings.history_revisions, round(settings.history_minutes * 60_000)]
        # A stale read, so that a node without a quorum can still serve serializable ranges.
        if State(*await self.read(("etcd_state",), deadline, "stale")).history_limits != limits:
            require_ok(await self.write(EtcdOpen(*limits), deadline))
        self.is_open = True

    async def state(self, deadline: float, consistency: str = "linearizable") -> State:
        """Opens the key space, and reads its revision and the floor of its history."""
        await self.open(deadline)
        return State(*await self.read(("etcd_state",), deadline, consistency))

    def read(
        self, query: Sequence[object], deadline: float, consistency: str = "linearizable"
    ) -> Promise[Any]:
        """Returns the answer to a query."""
        promise: Promise[Any] = Promise()
        done = partial(_on_read, promise)
        self._router.read_then(self.shard, query, consistency, deadline, done, None, PREFIX)
        return promise

    def write(self, op: commands.Op, deadline: float) -> Promise[Result]:
        """Returns the op's result, which may be a failed one. The op is sent again if the shard's leader
        changes, and is applied at most once."""
        promise: Promise[Result] = Promise()
        identity = self._identities.take()
        # No copy may be sent once the shard could have forgotten the result of an earlier one.
        deadline = min(deadline, self._backend.runtime.now() + self._resend_s_max)

        def on_answer(answer: Answer | None, error: BaseException | None) -> None:
            self._identities.release(identity)
            promise.settle(None if answer is None else answer.result.results[0], error)

        self._router.write_then(
            self.shard, commands.encode(identity, (op,)), True, deadline, on_answer, PREFIX
        )
        return promise


def _on_read(promise: Promise[Any], answer: ReadAnswer | None, error: BaseException | None) -> None:
    promise.settle(None if answer is None else answer.value, error)
