"""Task queues in the streams of the Redis port."""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from chaos.callers import Caller
from chaos.checkers import consumer_groups
from chaos.history import Operation
from chaos.redis_caller import RedisCaller
from chaos.redis_groups import Consumer
from chaos.workloads.base import FinalRead, Workload


class Group(Workload):
    """Consumers of one group add, read, claim and acknowledge entries. Needs `--port redis`."""

    name = "group"

    def __init__(self, width: int = 2, uses_max: int = 250) -> None:
        super().__init__(width, uses_max)
        self._consumers: defaultdict[Caller, Consumer] = defaultdict(Consumer)

    async def step(self, caller: Caller) -> None:
        key, consumer = self.keys.draw(caller), self._consumers[caller]
        kind, argument = consumer.next(key, self.keys.value(), caller.rng)
        consumer.learn(await _redis(caller).perform(kind, key, argument))

    async def read(self, caller: Caller) -> None:
        await _read(self.keys.draw(caller), caller)

    def final_reads(self) -> list[FinalRead]:
        return [partial(_read, key) for key in self.keys.all()]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return consumer_groups.check(history)


async def _read(key: str, caller: Caller) -> None:
    await _redis(caller).perform("group", key)


def _redis(caller: Caller) -> RedisCaller:
    assert isinstance(caller, RedisCaller), "only the Redis port has streams"
    return caller
