"""Clients of one consumer group, which share a history."""

from typing import Any

from chaos.checkers import consumer_groups
from chaos.history import Operation
from chaos.redis_groups import Consumer
from tests.sim.clients.redis_clients import RedisCaller


class GroupClient(RedisCaller):
    """Adds, reads, claims and acknowledges entries. One of the clients judges the history."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._consumer = Consumer()
        self._last: Operation | None = None

    def ask_next(self) -> None:
        if self._last is not None:
            self._consumer.learn(self._last)
        key = self.key("group")
        kind, argument = self._consumer.next(key, self.unique(), self.rng)
        self._last = self.perform(kind, key, argument)

    def read_finally(self) -> None:
        for key in sorted({each.key for each in self.history.operations}):
            self.perform_now("group", key)
        self.wrong += consumer_groups.check(self.history.operations)
