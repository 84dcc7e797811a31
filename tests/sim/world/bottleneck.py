"""A limited bandwidth. The connections that have something to send get equal shares, as under TCP."""

from collections import Counter, deque
from collections.abc import Callable

from kvstore.base.runtime.protocols import Lane
from kvstore.types import NodeId
from tests.sim.world.world import Event, World

type Connection = tuple[NodeId, NodeId, Lane]
"""Source, target and lane."""

ROUNDING_BYTES = 0.01


class Bottleneck:
    def __init__(self, world: World, mbit_s: float, on_passed: Callable[[Connection, bytes], None]) -> None:
        self._world = world
        self._bytes_per_s = mbit_s * 1e6 / 8
        self._on_passed = on_passed
        self._queues: dict[Connection, deque[bytes]] = {}
        self._left_bytes: dict[Connection, float] = {}
        """Of the first frame of each queue."""
        self._passed_bytes: Counter[Connection] = Counter()
        self._counted_at = world.now
        self._timer: Event | None = None

    def add(self, connection: Connection, frame: bytes) -> None:
        self._count()
        self._queues.setdefault(connection, deque()).append(frame)
        self._left_bytes.setdefault(connection, len(frame))
        self._set_timer()

    def drop(self, connection: Connection) -> int:
        """Empty a connection's queue, and return the size of its frames."""
        self._count()
        self._left_bytes.pop(connection, None)
        self._set_timer()
        return sum(map(len, self._queues.pop(connection, ())))

    def passed_bytes(self, connection: Connection) -> int:
        """Includes the part of a frame that has passed so far."""
        self._count()
        return round(self._passed_bytes[connection])

    def _count(self) -> None:
        passed_bytes = (self._world.now - self._counted_at) * self._bytes_per_s
        self._counted_at = self._world.now
        for connection in self._left_bytes:
            share = passed_bytes / len(self._left_bytes)
            self._left_bytes[connection] -= share
            self._passed_bytes[connection] += share

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if left := self._left_bytes.values():
            self._timer = self._world.after(min(left) * len(left) / self._bytes_per_s, self._pass_on)

    def _pass_on(self) -> None:
        self._count()
        for connection in [each for each, left in self._left_bytes.items() if left < ROUNDING_BYTES]:
            queue = self._queues[connection]
            self._on_passed(connection, queue.popleft())
            if queue:
                self._left_bytes[connection] = len(queue[0])
            else:
                del self._queues[connection], self._left_bytes[connection]
        self._set_timer()
