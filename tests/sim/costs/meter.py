"""A simulated node that counts the work of each request."""

from collections import Counter
from contextlib import contextmanager
from cProfile import Profile
from typing import NamedTuple

from sortedcontainers import SortedSet

from kvstore.store.engine.gaps import Gaps
from kvstore.store.engine.interface import TooManyDeleted
from kvstore.store.engine.memory import MemoryEngine, MemoryEngines
from tests.sim.stages.script import N1, Script

AFTERMATH_S = 0.002
"""Work that follows an answer this closely, such as notifying watches, counts for the request."""


class Size(NamedTuple):
    """What the store holds. The test multiplies one field at a time."""

    keys: int = 200
    """Other keys of each kind: plain ones, and those with a deadline or a lease."""
    members: int = 200
    """Other members of the collection or queue that a request uses."""
    deleted: int = 200
    """Deleted keys and members, at each end of the remaining ones."""
    versions: int = 200
    """Old versions of the key that a request uses."""
    value: int = 5000
    """Bytes of that key's value."""
    subscribers: int = 200
    """Watches or subscriptions of each kind, which no request concerns."""


class MeteredNode:
    def __init__(self, edit=lambda config: config):
        self.last = None
        """The name of the last operation, and its cost."""
        self.counts_calls = False
        self._cost = Counter()
        self.script = Script(seed=1, nodes=1, edit=edit)
        self.script.world.after_event = lambda: None
        machine = self.script.cluster.machines[N1]
        machine.engines = lambda: CountingEngines(machine.files, self._cost)
        self.script.start()
        self.script.run(2)
        self.process = self.script.process(N1)
        self.machine = self.script.replica(N1).machine

    def wait(self, condition):
        self.script.run_until(condition, 10, "an answer")

    @contextmanager
    def measuring(self, operation):
        # The cache of hot keys would hide reads from the engine.
        self.machine._heads.clear()
        self._cost.clear()
        with Profile() as profile:
            if not self.counts_calls:
                profile.disable()
            yield
            self.script.run(AFTERMATH_S)
        self.last = operation, self._cost + Counter(calls=sum(each.callcount for each in profile.getstats()))


class CountingEngines(MemoryEngines):
    def __init__(self, files, cost):
        super().__init__(files)
        self.cost = cost

    def open(self, directory):
        return CountingEngine(self, self._files, directory)


class CountingEngine(MemoryEngine):
    """Like RocksDB before it compacts, it keeps a tombstone for each deleted record, and uses `Gaps`."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._ever_written = SortedSet(self._pairs)
        self._gaps = Gaps()

    def get(self, key):
        value = super().get(key)
        self.engines.cost["records read"] += 1
        self.engines.cost["bytes read"] += len(value or b"")
        return value

    def get_many(self, keys):
        return [self.get(key) for key in keys]

    def scan(self, start, end, *, reverse=False, skipped_max=None):
        in_order = self._gaps.descending if reverse else self._gaps.ascending
        return in_order(self._step_through, start, end, skipped_max)

    def _step_through(self, start, end, reverse, skipped_max):
        skipped = 0
        for key in self._ever_written.irange(start, end, (True, False), reverse):
            if (value := self.get(key)) is not None:
                skipped = 0
                yield key, value
            elif skipped_max and (skipped := skipped + 1) > skipped_max:
                raise TooManyDeleted

    def write(self, writes):
        self.engines.cost["records written"] += len(writes)
        self.engines.cost["bytes written"] += sum(map(len, filter(None, writes.values())))
        self._ever_written.update(writes)
        self._gaps.on_write(writes)
        super().write(writes)


def numbered(prefix, count):
    return [f"{prefix}{number:05}" for number in range(count)]


def around(prefix, count):
    """Names that sort before, and names that sort after all others with the prefix."""
    return numbered(f"{prefix}!", count) + numbered(f"{prefix}~", count)


def batched(items, count):
    return [items[at : at + count] for at in range(0, len(items), count)]
