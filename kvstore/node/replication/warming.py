"""While the disk's reads are slow, threads make them ahead of gets and of applies.

The threads only fill the caches. The event loop then reads the same records again, and nothing depends on
what the threads have found. `store/engine/read_pace.py` says when reads are slow.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import Any, Final

from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Fatal
from kvstore.node.replication.calls import ReadCall
from kvstore.node.replication.replica import Replica
from kvstore.store import prefetch

THREAD_COUNT: Final = 16
STEP_KEYS: Final = 8
"""A thread reads at most this many keys for one job, and then the next job has its turn."""


@dataclass(slots=True)
class _Job:
    steps: deque[Callable[[], None]]
    """Those that no thread has begun."""
    open_count: int
    is_wanted: Callable[[], bool]
    then: Callable[[], None]


class Warming:
    """`on_warm` gets a replica that may go on applying."""

    def __init__(self, runtime: Runtime, on_warm: Callable[[Replica], None]) -> None:
        self._runtime = runtime
        self._on_warm = on_warm
        self._reads, self._applies = deque[_Job](), deque[_Job]()
        self._turns = deque((self._applies, self._reads))
        """Applies get every other step, because a whole shard waits for each, and gets may be thousands."""
        self._idle_threads = [f"read-{number}" for number in reversed(range(THREAD_COUNT))]
        self._held_applies: set[Replica] = set()
        self.key_count = 0
        """The keys that were given to threads."""

    def holds_read(self, replica: Replica, call: ReadCall[Any], staleness_s: float | None) -> bool:
        """Whether the call has to wait for the disk. The replica then serves it again."""
        if not (keys := _cold_keys(prefetch.cold_keys_of_query, replica, call.query)):
            return False
        replica.cold_reads[call] = None

        def is_wanted() -> bool:
            return call in replica.cold_reads

        def serve() -> None:
            if not is_wanted():
                return
            del replica.cold_reads[call]
            if replica.may.serve:
                replica.serve(call, staleness_s)
            else:
                replica.reroute(call)

        warm = partial(prefetch.warm, replica.machine.engine, with_values=True)
        self._add(self._reads, warm, keys, is_wanted, serve)
        return True

    def holds_apply(self, replica: Replica) -> bool:
        """Whether the replica's next entries have to wait for the disk. Call it while reads are slow."""
        machine = replica.machine
        if replica in self._held_applies:
            return True
        if machine.applied < replica.warm_index:
            return False
        entries = replica.next_entries()
        replica.warm_index = entries[-1].index
        if not (keys := _cold_keys(prefetch.cold_keys_of_entries, replica, entries)):
            return False
        self._held_applies.add(replica)

        def go_on() -> None:
            self._held_applies.remove(replica)
            self._on_warm(replica)

        warm = partial(prefetch.warm, machine.engine, with_values=False)
        self._add(self._applies, warm, keys, lambda: True, go_on)
        return True

    def _add(
        self,
        jobs: deque[_Job],
        warm: Callable[[Sequence[bytes]], None],
        keys: list[bytes],
        is_wanted: Callable[[], bool],
        then: Callable[[], None],
    ) -> None:
        self.key_count += len(keys)
        some_keys = batched(keys, min(STEP_KEYS, 1 + len(keys) // THREAD_COUNT), strict=False)
        steps = deque[Callable[[], None]](partial(warm, each) for each in some_keys)
        jobs.append(_Job(steps, len(steps), is_wanted, then))
        self._start_steps()

    def _start_steps(self) -> None:
        while self._idle_threads and (jobs := self._turns[0] or self._turns[1]):
            if not (job := jobs.popleft()).is_wanted():
                continue
            thread = self._idle_threads.pop()
            self._runtime.in_thread(job.steps.popleft(), partial(self._on_step, job, thread), thread=thread)
            self._turns.rotate()
            if job.steps:
                jobs.append(job)

    def _on_step(self, job: _Job, thread: str, _result: None, _error: BaseException | None) -> None:
        """The loop's own read will meet an error again, and report it."""
        self._idle_threads.append(thread)
        job.open_count -= 1
        self._start_steps()
        if not job.open_count:
            job.then()


def _cold_keys[T](find: Callable[[Any, T], list[bytes]], replica: Replica, subject: T) -> list[bytes]:
    try:
        return find(replica.machine, subject)
    except Fatal:
        return []  # The read or the apply will meet it too.
