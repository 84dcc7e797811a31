"""Semaphores whose holders an administrator removes, also under stale fences."""

from chaos.callers import Caller
from chaos.workloads.base import Workload
from chaos.workloads.lock import Lock, free, look


class Freeing(Lock, Workload):  # Only direct subclasses of Workload are found.
    """As `lock`, while holders are freed. Only the one with the given fence loses its permit, and is told."""

    name = "freeing"
    permits = 2

    def __init__(self) -> None:
        super().__init__()
        self._seen: list[tuple[str, int]] = []

    async def step(self, caller: Caller) -> None:
        if caller.rng.random() < 0.7:
            await super().step(caller)
            return
        seen = await look(caller, caller.rng.choice(self._names))
        if seen.outcome == "ok" and seen.result is not None:
            self._seen = [*self._seen, *((seen.key, fence) for fence in seen.result["fences"])][-4:]
            await free(caller, *caller.rng.choice(self._seen))
