"""Task queues in the lists of the Redis port."""

from collections.abc import Sequence
from functools import partial

from chaos.callers import Caller
from chaos.checkers import queues
from chaos.history import Operation
from chaos.redis_caller import RedisCaller
from chaos.workloads.base import FinalRead, Workload


class Queue(Workload):
    """Pushes, and takes that block and move the element to a second list, as RQ's workers do. Needs `--port
    redis`."""

    name = "queue"

    def __init__(self, width: int = 2, uses_max: int = 250) -> None:
        super().__init__(width, uses_max)

    async def step(self, caller: Caller) -> None:
        key = self.keys.draw(caller)
        if caller.rng.random() < 0.5:
            await _redis(caller).perform("push", key, self.keys.value())
        else:
            await _redis(caller).perform("take", key)

    async def read(self, caller: Caller) -> None:
        await _lists(self.keys.draw(caller), caller)

    def final_reads(self) -> list[FinalRead]:
        return [partial(_lists, key) for key in self.keys.all()]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return queues.check(history)


async def _lists(key: str, caller: Caller) -> None:
    await _redis(caller).perform("lists", key)


def _redis(caller: Caller) -> RedisCaller:
    assert isinstance(caller, RedisCaller), "only the Redis port has lists"
    return caller
