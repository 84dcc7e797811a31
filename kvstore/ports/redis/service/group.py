"""One group: the tasks that the leader runs in turn on one overlay, and whose effects are one op."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from kvstore.node.replication.calls import Stage
from kvstore.ports.redis.engine.outcomes import PAUSE, Blocked, Work
from kvstore.ports.redis.engine.replies import NULL_ARRAY, encode
from kvstore.ports.redis.service.batch import Batch
from kvstore.ports.redis.service.confirmations import Confirmations
from kvstore.ports.redis.service.parcel import NotRun, Ran, Replies, Waiting, pack
from kvstore.ports.redis.service.steps import FULL_S, Steps, error_reply
from kvstore.ports.redis.service.tasks import WAITERS_BYTES_MAX, Task, Wait, Waiters
from kvstore.service.backend import Backend
from kvstore.store.redis.ops import KeptReplies, Write, WriteShrink
from kvstore.store.results import OK
from kvstore.types import Term

TASKS_MAX: Final = 1000
ABANDONED_S_MAX: Final = 1.0
"""A write whose client has left may run this long, because some clients send and do not wait."""
_ANSWER_S: Final = 0.1
"""A step stops this long before its call ends, so that the client learns that nothing was written."""
_SKIPPED_IN_A_SLICE: Final = 200


class Group:
    """`is_wanted` tells whether somebody can still get a task's answer."""

    def __init__(
        self,
        backend: Backend,
        steps: Steps,
        waiters: Waiters,
        confirmations: Confirmations,
        is_wanted: Callable[[Task], bool],
    ) -> None:
        self._now = backend.runtime.now
        self._request_s = backend.config.timeouts.request_s
        self._confirmations = confirmations
        self.steps = steps
        self._overlay = steps.overlay
        self._waiters = waiters
        self._waiters_max = backend.limits.waiting_reads_max
        self._is_wanted = is_wanted
        self.tasks: list[Task] = []
        """Those that the group has taken from the queue or from the waiters."""
        self.answers: dict[Task, bytes | None] = {}
        """The packed `Ran` of each task that has finished; None if the shard has forgotten its identity."""
        self.stored: dict[Task, bytes] = {}
        """The answers that go into the log, or that are there already."""
        self._replayed: set[Task] = set()
        self.woken_keys: dict[bytes, None] = {}
        """The keys whose waiters the group has tried. If it is void, the next group must try them again."""

    @property
    def _is_full(self) -> bool:
        return len(self.tasks) >= TASKS_MAX or self.steps.is_full

    def run(self, queue: deque[Task], on_taken: Callable[[Task], None]) -> Work[None]:
        """Takes only tasks that arrived before the overlay's snapshot was taken."""
        arrived_count = len(queue)
        self._confirmations.begin_group()
        yield from self._wake()
        for _ in range(arrived_count):
            if self._is_full:
                return
            task = queue.popleft()
            on_taken(task)
            if not task.is_in_group and self._is_wanted(task):
                self._take(task)
                if not self._replay(task):
                    yield from self._run_task(task)

    def op(self, term: Term) -> Write | None:
        """None if there is nothing to write."""
        writes = self._overlay.all_writes()
        replies = [
            (task.identity, packed) for task, packed in self.stored.items() if task not in self._replayed
        ]
        if not writes and not replies:
            return None
        shape = WriteShrink if self.steps.is_disk_full else Write
        return shape(
            term,
            self._overlay.snapshot.revision,
            self._overlay.guards,
            writes,
            replies,
            self._overlay.keeps(),
        )

    def _take(self, task: Task) -> None:
        task.is_in_group = True
        task.set_stage(Stage.PROPOSED)
        self.tasks.append(task)

    def _replay(self, task: Task) -> bool:
        """Takes the answer from the shard, if an earlier copy of the parcel was applied."""
        result = self._overlay.snapshot.machine.first_result(task.identity)
        if result is None:
            return False
        self.answers[task] = None
        if result[0] == OK:
            self.answers[task] = self.stored[task] = KeptReplies(*result).packed
            self._replayed.add(task)
        return True

    def _finish(self, task: Task, replies: list[Replies], mark: int) -> None:
        packed = self.answers[task] = pack(Ran(replies))
        if task.must_be_stored or self._overlay.mark() > mark:
            self.stored[task] = packed

    def _overrun(self, task: Task | None, ran_s: float) -> str | None:
        """`task` is None for a waiter that is woken, whose calls come and go."""
        if ran_s >= self._request_s:
            return self._too_long("ERR")
        if task is None or ran_s < FULL_S:
            return None
        if task.parcel.gives_up and ran_s >= ABANDONED_S_MAX:
            return "ERR the client has left; nothing was written"
        if all(call.deadline - _ANSWER_S <= self._now() for call in task.calls):
            # It may have spent most of its time in the queue.
            return self._too_long("ERR" if ran_s >= self._request_s / 2 else "TRYAGAIN")
        return None

    def _too_long(self, code: str) -> str:
        return f"{code} the command ran past timeouts.request_s, {self._request_s:g} s; nothing was written"

    def _run_task(self, task: Task) -> Work[None]:
        parcel, mark = task.parcel, self._overlay.mark()
        batch = parcel.batches[0]
        self.steps.overrun = partial(self._overrun, task)
        if task.wait is not None:
            # Only its timeout brings a blocked task into the queue again.
            self._finish(task, [[encode(task.wait.reply, batch.protocol)]], mark)
        elif parcel.has_waited and parcel.gives_up:
            self._finish(task, [[encode(NULL_ARRAY, batch.protocol)]], mark)
        elif parcel.has_waited and parcel.held_until_s <= self._now():
            # A node that was frozen sends this copy before it has looked at its connections.
            step = batch.steps[0]
            assert isinstance(step, list), "nothing blocks inside a MULTI"
            self.answers[task], task.must_be_stored = pack(Waiting(step)), False
        elif parcel.may_wait:
            outcome = yield from self.steps.run_blocking(batch)
            if not isinstance(outcome, Blocked):
                self._finish(task, [outcome], mark)
            elif self._waiters.is_full:
                refusal = f"TRYAGAIN the commands that wait already take {WAITERS_BYTES_MAX} bytes"
                self._finish(task, [[error_reply(refusal)]], mark)
            elif self._waiters.count < self._waiters_max:
                self._waiters.add(task, Wait(parcel, outcome))
            else:
                refusal = (
                    f"TRYAGAIN {self._waiters_max} commands wait already, which is limits.waiting_reads_max"
                )
                self._finish(task, [[error_reply(refusal)]], mark)
            yield from self._after_step(mark) or ()
        else:
            replies: list[Replies] = []
            for batch in parcel.batches:
                replies.append((yield from self.steps.run(batch, self._after_step)))
            self._finish(task, replies, mark)

    def _after_step(self, mark: int) -> Work[None] | None:
        """As in Redis, waiters are served before the next command runs."""
        if not self._waiters.count:
            return None
        self._waiters.note_written(self._overlay.keys_written(mark))
        return self._wake() if self._waiters.ready else None

    def _wake(self) -> Work[None]:
        ready = self._waiters.ready
        while ready:
            key = next(iter(ready))
            del ready[key]
            self.woken_keys[key] = None
            if not (yield from self._serve_waiters_of(key)):
                ready[key] = None
                return

    def _serve_waiters_of(self, key: bytes) -> Work[bool]:
        """Returns False if the group became full before the end."""
        task, skipped = None, 0
        while (record := self._overlay.snapshot.get(key)) and (task := self._waiters.behind(key, task)):
            wait = task.wait
            assert wait is not None
            if task not in self.answers and wait.kind in (None, record[0][0]) and self._is_wanted(task):
                if len(self.tasks) >= TASKS_MAX or self.steps.has_no_bytes_left:
                    return False
                if (yield from self._confirmations.confirm(task, wait, self._waiters.all_behind(key, task))):
                    yield from self._serve(task, wait)
            if (skipped := skipped + 1) % _SKIPPED_IN_A_SLICE == 0:
                yield PAUSE
        return True

    def _serve(self, task: Task, wait: Wait) -> Work[None]:
        mark = self._overlay.mark()
        if not self._replay(task):
            batch: Batch = msgspec.structs.replace(task.parcel.batches[0], steps=[wait.command])
            overrun, self.steps.overrun = self.steps.overrun, partial(self._overrun, None)
            outcome = yield from self.steps.run_blocking(batch)
            self.steps.overrun = overrun
            if isinstance(outcome, Blocked | NotRun):
                return
            self._finish(task, [outcome], mark)
            self._waiters.note_written(self._overlay.keys_written(mark))
        if not task.is_in_group:
            self._take(task)
