"""Makes sure that a waiter's client is still there, before an element is popped for it.

A frozen or cut-off node keeps its links for seconds, and cannot report that a client has left. So the leader
answers the waiter's call with `Waiting`, upon which an origin of any release asks again at once. The group
waits for that, so waiters are still served in their order and before the next command. A waiter whose origin
stays silent is passed over, and is tried again when it asks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.protocols import Runtime
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.service.tasks import Task, Wait
from kvstore.types import NodeId

CONFIRM_S_MAX: Final = 0.2
"""A silent origin holds up the shard's Redis writes for this long, once."""
_AHEAD_MAX: Final = 255


class Confirmations:
    """`ask` answers a task's calls with `Waiting`."""

    def __init__(self, runtime: Runtime, me: NodeId, ask: Callable[[Task], None]) -> None:
        self._runtime = runtime
        self._me = me
        self._ask = ask
        self._group_number = 0
        self._ahead_count = 0
        """How many further waiters are asked along with one. It grows while the group needs more."""
        self._silent: set[NodeId] = set()
        self._awaited: tuple[Task, Promise[None]] | None = None

    def close(self) -> None:
        """Lets go of the leader, which is then freed without the garbage collector."""
        self._ask = lambda task: None

    def begin_group(self) -> None:
        self._group_number += 1
        self._ahead_count = 0

    def confirm(self, task: Task, wait: Wait, behind: Iterator[Task]) -> Work[bool]:
        """Returns whether the task may be served now. `behind` are the next waiters for the same key."""
        origin = task.parcel.origin
        if self._must_ask(task) and not wait.is_passed_over:
            is_awaited = origin not in self._silent
            for each in (task, *islice(behind, self._ahead_count if is_awaited else 0)):
                if self._must_ask(each) and each.calls:
                    self._ask(each)
            if is_awaited:
                self._ahead_count = min(2 * self._ahead_count + 1, _AHEAD_MAX)
                yield from self._await(task)
            if self._must_ask(task):
                wait.is_passed_over = True
                self._silent.add(origin)
        return task.wait is wait and not task.parcel.gives_up and not self._must_ask(task)

    def on_asked_again(self, task: Task, wait: Wait) -> None:
        self._silent.discard(task.parcel.origin)
        # A late answer also counts for the next group, or a waiter behind a slow link would never be served.
        wait.confirmed_for_group = self._group_number + wait.is_passed_over
        wait.is_passed_over = False
        self.stop_awaiting(task)

    def stop_awaiting(self, task: Task) -> None:
        if self._awaited is not None and self._awaited[0] is task:
            self._runtime.call_soon(self._awaited[1].resolve, None)

    def _must_ask(self, task: Task) -> bool:
        """A task of this group has only just arrived, and the reader of a stream takes nothing."""
        wait, parcel = task.wait, task.parcel
        if wait is None or parcel.gives_up or parcel.origin == self._me or task.is_in_group:
            return False
        return wait.kind != Kind.STREAM and wait.confirmed_for_group < self._group_number

    def _await(self, task: Task) -> Work[None]:
        answered: Promise[None] = Promise()
        timer = self._runtime.call_later(CONFIRM_S_MAX, answered.resolve, None)
        self._awaited = task, answered
        yield answered
        self._awaited = None
        timer.cancel()
