"""Finds the messages that were published while a SUBSCRIBE waited, so that it can begin at its arrival.

A subscription starts at revisions that are read from the leaders. That read may return seconds after the
command arrived, during an election or behind other subscriptions. So each leader remembers when it proposed
messages, and tells which it has proposed in the last so many seconds. Only a duration travels, so the nodes'
clocks need not agree. The time that the question travels makes the start later, never earlier: a subscriber
gets no message that was acknowledged before its command arrived.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Container
from operator import itemgetter
from typing import Final

from kvstore.base.runtime.protocols import Lane
from kvstore.core.wire.peer import PublishedReply, PublishedRequest
from kvstore.errors import Unavailable
from kvstore.node.replication.host import Host
from kvstore.node.replication.questions import Questions
from kvstore.ports.redis.service.messages import DATABASE_OF
from kvstore.service.backend import Backend
from kvstore.store.redis.space import PREFIXES
from kvstore.types import NodeId

COMMITS_MAX: Final = 10_000
"""A node remembers this many commits with messages for each database."""
ASK_S: Final = 0.25
"""A question is repeated after this time, and then after twice as long each time."""


class Publications:
    """`host` is None without peers."""

    def __init__(self, backend: Backend, host: Host | None) -> None:
        self._backend = backend
        self._runtime = backend.runtime
        self._host = host
        self._commits: dict[int, deque[tuple[float, int]]] = defaultdict(lambda: deque(maxlen=COMMITS_MAX))
        """For each database, when this node proposed messages, and the revision that they got."""
        self._questions = Questions[PublishedReply](last_id=int.from_bytes(backend.fresh_bytes(6)))

    def on_commit(self, written: Container[bytes], proposed_s: float, revision: int) -> None:
        for key, database in DATABASE_OF.items():
            if key in written:
                self._commits[database].append((proposed_s, revision))

    def on_message(self, node: NodeId, message: PublishedRequest | PublishedReply) -> None:
        assert self._host is not None
        if isinstance(message, PublishedReply):
            self._questions.on_reply(node, message)
        elif PublishedReply not in self._host.features.messages:
            firsts = self._own_since(self._runtime.now() - message.within_us / 1e6)
            self._host.post(node, Lane.CONTROL, PublishedReply(message.id, tuple(firsts)))

    async def since(self, moment_s: float, deadline: float) -> list[tuple[int, int]]:
        """Returns (database, revision) of the first messages that each leader has proposed after that moment.
        Raises `Unavailable` if a leader has not answered by the deadline."""
        host, runtime, wait_s = self._host, self._runtime, ASK_S
        replies: dict[NodeId, PublishedReply] = {}
        while host and PublishedRequest not in host.features.messages:
            shards = {*map(self._backend.router.shard_of, PREFIXES)}
            leaders = {*map(self._backend.view.leader_of, shards)} - {host.me, *replies}
            if not (asked := sorted(filter(None, leaders))):
                break
            if runtime.now() >= deadline:
                raise Unavailable(f"{asked[0]}, the leader of a database, does not answer")
            number, answered = self._questions.collect(asked, replies)
            for node in asked:
                host.post(node, Lane.CONTROL, PublishedRequest(number, int((runtime.now() - moment_s) * 1e6)))
            timer = runtime.call_later(min(wait_s, deadline - runtime.now()), answered.resolve, None)
            await answered
            timer.cancel()
            wait_s *= 2
        return [*self._own_since(moment_s), *(first for reply in replies.values() for first in reply.firsts)]

    def _own_since(self, moment_s: float) -> list[tuple[int, int]]:
        return [
            (database, commits[bisect_right(commits, moment_s, key=itemgetter(0))][1])
            for database, commits in self._commits.items()
            if commits[-1][0] > moment_s
        ]
