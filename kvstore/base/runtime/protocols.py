"""The interfaces between a node and the outside: clock, timers, random numbers, threads and peers.

Production implements them with asyncio (`aio.py`). The simulator supplies virtual time, a seeded generator
and a simulated network. Code that uses them must not depend on which implementation it gets.
"""

from collections.abc import Callable
from enum import IntEnum
from random import Random
from typing import Any, Protocol

from kvstore.types import NodeId


class Timer(Protocol):
    def cancel(self) -> None: ...


class Lane(IntEnum):
    """A class of traffic between nodes. Each has its own connection, so bulk data never delays a
    heartbeat."""

    CONTROL = 0
    """Heartbeats, votes, acknowledgements, read confirmations."""
    APPEND = 1
    """Log entries and forwarded calls."""
    SNAPSHOT = 2


class Runtime(Protocol):
    rng: Random

    def now(self) -> float:
        """Seconds on CLOCK_BOOTTIME: never goes back, counts suspends."""
        ...

    def wall_s(self) -> float:
        """Unix time. It may jump, and differs between nodes, so only users' dates may depend on it, and the
        length of a downtime, on which a majority agrees (`node/replication/downtime.py`)."""
        ...

    def call_soon(self, callback: Callable[..., None], *args: Any) -> None: ...

    def call_later(self, delay_s: float, callback: Callable[..., None], *args: Any) -> Timer: ...

    def in_thread(
        self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None], *, thread: str
    ) -> None:
        """Run blocking `work` in a thread, then `done(result, error)` on the event loop.

        `thread` is the name of that thread, such as "wal", "store" or "files".
        Calls with the same name run one after another, in order."""
        ...


class Transport(Protocol):
    """Sends frames to other nodes. Frames may be lost, delayed, duplicated or reordered. But a frame must
    never reach two processes of a node: a restart forgets which forwarded writes have arrived."""

    def send(self, node: NodeId, lane: Lane, frame: bytes) -> bool:
        """Queue one frame. False if it was dropped because the link is down or its outbox is full."""
        ...

    def room_bytes(self, node: NodeId, lane: Lane) -> int:
        """How many more bytes of non-urgent traffic may be queued now. The rest of the queue is kept for
        other frames."""
        ...

    def is_connected(self, node: NodeId) -> bool: ...

    def sent_bytes(self, node: NodeId, lane: Lane) -> int:
        """A counter that changes whenever a frame is queued for `node` on this lane (one of the connections
        to that node)."""
        ...

    def received_bytes(self, node: NodeId, lane: Lane) -> int:
        """A count that changes whenever bytes arrive from `node`, also before their frame is complete."""
        ...

    def redial(self, node: NodeId, lane: Lane) -> None:
        """Replace the lane's connection to `node`. Frames on the old one may be lost."""
        ...
