"""The large writes of clients that state no deadline and may exit on an error, as those of Redis do.

They wait at the node that received them, in a queue for each shard, and only a few megabytes run at a time.
Their timeouts restart whenever a write of their queue succeeds. So they are refused only if the shard hangs,
or if the queue overflows.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol

from kvstore.base.budget import LONG_BYTES
from kvstore.errors import Overloaded
from kvstore.node.flow import rules
from kvstore.node.flow.write_queue import LOG_BYTES_MAX
from kvstore.types import ShardId

EXCESS: Final = 4
"""A queue overflows only at this multiple of its bound. At the bound itself the port stops reading long
commands, but each connection can still deliver a command that fits into one read."""
_NEWEST_FIRST_S: Final = 1.0
"""For this long after an overflow, the newest write starts first, because its client is the least likely to
have given up."""


class Write(Protocol):
    byte_count: int
    deadline: float
    connected_at: float
    done: Callable[[Any, BaseException | None], None] | None

    def refuse(self, error: Overloaded) -> None: ...


@dataclass(slots=True)
class _Queue:
    waiting: OrderedDict[Write, tuple[float, Callable[[], None]]] = field(default_factory=OrderedDict)
    """Each write with the time of its arrival, and the function that starts it."""
    waiting_bytes: int = 0
    running_bytes: int = 0
    abandoned_bytes: int = 0
    """The size of the short writes that were dropped in the current overflow, because their clients had given
    up."""
    waits_since: float = 0.0
    succeeded_at: float = -math.inf
    overflowed_at: float = -math.inf


class BlockingQueues:
    def __init__(self, now: Callable[[], float], bytes_max: int) -> None:
        self._now = now
        self.bytes_max = bytes_max
        self._queues: dict[ShardId, _Queue] = {}

    @property
    def byte_count(self) -> int:
        return sum(queue.waiting_bytes for queue in self._queues.values())

    def add(self, shard: ShardId, write: Write, start: Callable[[], None]) -> None:
        """Call `start` or `write.refuse`, now or later. `start` must not answer the write at once."""
        queue = self._queues.setdefault(shard, _Queue())
        now = self._now()
        if not queue.waiting:
            queue.waits_since = now
        if now > queue.overflowed_at + _NEWEST_FIRST_S:
            queue.abandoned_bytes = 0
        queue.waiting[write] = now, start
        queue.waiting_bytes += write.byte_count
        self._advance(queue)
        # Once many clients have timed out, a longer wait only ends in more timeouts, and their reconnects
        # would swamp the node. So refuse the writes of connections that were opened during the overload. An
        # older connection has not timed out, so its writes keep waiting.
        while 2 * queue.abandoned_bytes >= self.bytes_max and queue.waiting_bytes > self.bytes_max:
            newcomer = next((each for each in queue.waiting if each.connected_at > queue.waits_since), None)
            if newcomer is None:
                break
            self._overflow(queue, newcomer)
        while queue.waiting_bytes > EXCESS * self.bytes_max:
            self._overflow(queue, next(iter(queue.waiting)))

    def on_client_gone(self, shard: ShardId, write: Write, unread_bytes: int) -> None:
        """Drop the write of a client that has left, if its queue is beyond the bound. Otherwise the write
        still runs, as in Redis.

        `unread_bytes`, the commands that the port has not read yet, count towards the bound. A client's
        disconnect shows only once its commands are read, so the shard could otherwise spend all its time on
        writes whose clients have left."""
        queue = self._queues.get(shard)
        if queue and write in queue.waiting and queue.waiting_bytes + unread_bytes > self.bytes_max:
            queue.abandoned_bytes += write.byte_count if write.byte_count <= 2 * LONG_BYTES else 0
            self._overflow(queue, write)

    def sweep(self, now: float) -> None:
        for shard, queue in list(self._queues.items()):
            for write, (arrived_at, _) in list(queue.waiting.items()):
                since = max(arrived_at, queue.succeeded_at)
                is_late = rules.is_too_late(since, write.deadline + since - arrived_at, now)
                if is_late and write in queue.waiting:
                    self._refuse(queue, write, rules.overloaded(shard))
            if not (queue.waiting or queue.running_bytes):
                del self._queues[shard]

    def _advance(self, queue: _Queue) -> None:
        while queue.waiting and queue.running_bytes * len(self._queues) < LOG_BYTES_MAX:
            is_newest = self._now() < queue.overflowed_at + _NEWEST_FIRST_S
            write, (arrived_at, start) = queue.waiting.popitem(last=is_newest)
            queue.waiting_bytes -= write.byte_count
            queue.running_bytes += write.byte_count
            write.deadline += max(0.0, queue.succeeded_at - arrived_at)
            write.done = partial(self._on_answer, queue, write.byte_count, write.done)
            start()

    def _on_answer(self, queue: _Queue, size: int, done: Any, answer: Any, error: object) -> None:
        queue.running_bytes -= size
        if error is None:
            queue.succeeded_at = self._now()
        self._advance(queue)
        done(answer, error)

    def _overflow(self, queue: _Queue, write: Write) -> None:
        queue.overflowed_at = self._now()
        detail = f"{queue.waiting_bytes} bytes of large writes wait for the shard; see shard_queue_bytes_max"
        self._refuse(queue, write, Overloaded(detail, retry_after=1))

    def _refuse(self, queue: _Queue, write: Write, error: Overloaded) -> None:
        del queue.waiting[write]
        queue.waiting_bytes -= write.byte_count
        write.refuse(error)
