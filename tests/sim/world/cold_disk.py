"""Makes the reads of a node's tablets slow, as after a reboot on a cloud volume.

Virtual time stands still within an event. So a cold read on the event loop tells the tablet's timer what it
would have taken, and is counted. A read in a thread takes the time of the simulated disk.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from kvstore.store.engine.interface import Engine
from tests.sim.world.cluster import Process

READ_S = 0.002
TIMED_KEYS = 16
_REPLACED = ("get", "get_many", "is_cached", "warm")


class ColdDisk:
    """The records of the node's present tablets are in no cache until they are read or written."""

    def __init__(self, process: Process) -> None:
        self._now = process.runtime.now
        self._engines = [replica.machine.engine for replica in process.replicas()]
        self.on_loop = Counter[float]()
        """The cold reads of the event loop, by their moment."""
        self.in_threads = 0
        process.node.resources.engines.read_pace.now = self._now
        for replica in process.replicas():
            replica.machine.clear_caches()
            self._chill(replica.machine.engine)

    def end(self) -> None:
        for engine in self._engines:
            for name in (*_REPLACED, "write"):
                vars(engine).pop(name, None)

    def _chill(self, engine: Engine) -> None:
        get, warm_in_thread, write, warm_keys = engine.get, engine.warm, engine.write, set[bytes]()

        def load(keys: Sequence[bytes]) -> int:
            cold = {key for key in keys if not is_cached(key)}
            warm_keys.update(cold)
            return len(cold)

        def is_cached(key: bytes) -> bool:
            """The bloom filter knows the absent keys."""
            return key in warm_keys or not any(warm_in_thread([key]))

        def get_many(keys: list[bytes]) -> list[bytes | None]:
            for at in range(0, len(keys), TIMED_KEYS):
                engine.timer.count += 1
                if cold_count := load(some := keys[at : at + TIMED_KEYS]):
                    self.on_loop[self._now()] += cold_count
                    engine.timer.note(cold_count * READ_S, len(some), 0)
            return [get(key) for key in keys]

        def warm(keys: list[bytes]) -> Sequence[bytes | None]:
            self.in_threads += load(keys)
            return warm_in_thread(keys)

        def written(writes: Any) -> None:
            write(writes)
            warm_keys.update(writes)

        replacements = (lambda key: get_many([key])[0], get_many, is_cached, warm)
        vars(engine).update(zip(_REPLACED, replacements, strict=True), write=written)
