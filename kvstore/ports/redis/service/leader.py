"""Runs the Redis commands of one shard during one term of its leader.

One group is under way at a time. Its answers leave when its op is applied or, if it has none, after a read
round. A void group runs again. A blocked command waits here without a log entry. Its origin asks again every
few seconds, so that each side notices when the other is gone. When the term ends, all calls go back to the
router; nothing here needs to survive, because the origins still have their parcels.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import detach
from kvstore.errors import (
    DiskFull,
    Fatal,
    KvError,
    NotApplied,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
from kvstore.node.replication.calls import Call, ReadAnswer, Stage
from kvstore.node.replication.forwarding import WAIT_SLICE_S
from kvstore.node.replication.replica import Replica
from kvstore.ports.redis.service.confirmations import Confirmations
from kvstore.ports.redis.service.group import Group
from kvstore.ports.redis.service.parcel import Cancel, Parcel, Ran, Waiting, pack
from kvstore.ports.redis.service.scripts import Scripts
from kvstore.ports.redis.service.steps import FULL_RECORDS, Steps
from kvstore.ports.redis.service.tasks import Task, Waiters
from kvstore.service.backend import Backend
from kvstore.store import commands
from kvstore.store.redis.ops import Write, WriteResult
from kvstore.store.results import require_ok

log = logging.getLogger("kvstore.service.redis.leader")

QUEUE_TASKS_MAX: Final = 20_000
QUEUE_BYTES_MAX: Final = 64 << 20
TICK_S: Final = 0.05
TIMER_SLACK_S: Final = 0.001
"""The loop may fire a timer this early."""
RETURN_S: Final = 2.0
"""A blocked command keeps its place this long while its origin has not asked again."""


class Leader:
    def __init__(
        self, backend: Backend, replica: Replica, scripts: Scripts, on_end: Callable[[], Any]
    ) -> None:
        assert replica.led_term is not None, "only a leader runs commands that write"
        self._backend = backend
        self._router = backend.router
        self._runtime = backend.runtime
        self._replica = replica
        self._term = replica.led_term
        self._scripts = scripts
        self._on_end = on_end
        self._tasks: dict[tuple[bytes, int], Task] = {}
        self._numbers = itertools.count()
        self._queue: deque[Task] = deque()
        self._queue_bytes = 0
        self._waiters = Waiters()
        self._confirmations = Confirmations(self._runtime, backend.view.me, self._answer_waiting)
        self._group: Group | None = None
        self._is_proposed = False
        self._lost_races = 0
        """How many groups in a row were void and had read ordinary keys, modulo 3."""
        self._is_working = False
        self._has_ended = False
        self._runtime.call_later(TICK_S, self._tick)

    def check_term(self) -> bool:
        """Whether the replica still leads in this term. If not, all calls are routed again."""
        replica = self._replica
        is_led = (
            replica.led_term == self._term and self._router.hosts(replica) and replica.machine.seal is None
        )
        if not is_led and not self._has_ended:
            self._end()
        return not self._has_ended

    def take(self, call: Call) -> None:
        request: Parcel | Cancel = call.payload
        assert request.identity is not None, "a parcel that only reads needs no leader"
        task = self._tasks.get((request.identity.session, request.identity.sequence))
        if isinstance(request, Cancel):
            if task is not None and request.wants_reply:
                self._hurry(task)
            elif task is not None:
                self._drop(task, Unavailable("the wait was cancelled"))
            call.finish(ReadAnswer(call.shard, pack(Ran([])), self._replica.known_clock_ms))
            return
        if task is None:
            if (
                len(self._queue) >= QUEUE_TASKS_MAX
                or self._queue_bytes + request.byte_count > QUEUE_BYTES_MAX
            ):
                call.fail(
                    Overloaded(f"shard {call.shard} has too many Redis commands waiting", retry_after=1)
                )
                return
            task = Task(request, next(self._numbers))
            self._tasks[task.name] = task
            self._enqueue(task)
        else:
            call.stage = Stage.PROPOSED
        task.calls.append(call)
        task.must_be_stored |= request.is_resent
        if request.gives_up:
            self._hurry(task)
        elif (wait := task.wait) is not None and not task.is_in_group:
            self._plan_wait(task)
            # Otherwise the origin has only repeated an old copy.
            if request.held_until_s > self._runtime.now():
                if wait.is_passed_over:
                    self._waiters.note_written(wait.keys)
                    self._start()
                self._confirmations.on_asked_again(task, wait)

    def _enqueue(self, task: Task, *, at_front: bool = False) -> None:
        if not task.is_queued:
            task.is_queued = True
            self._queue_bytes += task.parcel.byte_count
            (self._queue.appendleft if at_front else self._queue.append)(task)
        self._start()

    def _on_taken(self, task: Task) -> None:
        task.is_queued = False
        self._queue_bytes -= task.parcel.byte_count

    def _is_held(self, task: Task) -> bool:
        return self._tasks.get(task.name) is task

    def _is_wanted(self, task: Task) -> bool:
        """A waiter whose origin is gone would take an element that nobody gets."""
        if not self._is_held(task):
            return False
        if task.wait is None:
            is_wanted = task.has_caller(self._runtime.now())
        else:
            is_wanted = self._router.is_connected(task.parcel.origin)
        if not is_wanted:
            self._drop(task, Unavailable("the leader has no link to this node"))
        return is_wanted

    def _drop(self, task: Task, error: KvError | None = None) -> None:
        """Forgets the task. A group that has taken it goes on, so no error may then deny that it ran."""
        if self._is_held(task):
            del self._tasks[task.name]
        self._waiters.remove(task)
        self._confirmations.stop_awaiting(task)
        if task.timer is not None:
            task.timer.cancel()
            task.timer = None
        if error is not None:
            task.fail(OutcomeUnknown(error.detail) if task.is_in_group else error)

    # ---- groups ----------------------------------------------------------------------------------

    def _start(self) -> None:
        if not self._is_working:
            self._is_working = True
            self._runtime.call_soon(lambda: detach(self._work()))

    async def _work(self) -> None:
        while self.check_term() and (self._queue or self._waiters.ready):
            if self._replica.machine.is_closed:
                self._refuse_all(NotReady("the store is being restored or recovered", retry_after=5))
            elif self._replica.machine.applied_term == self._term:
                await self._run_group()
            else:
                # Entries of earlier terms may hold the effects of the same parcels.
                await sleep(self._runtime, TICK_S / 10)
            # This resumes inside the loop that applies entries, which must not be held up.
            await self._backend.turns.next()
        self._is_working = False
        if not self._has_ended:
            self._avoid_starving(False)

    def _refuse_all(self, error: KvError) -> None:
        while self._queue:
            self._on_taken(self._queue.popleft())
        self._waiters.ready.clear()
        for task in list(self._tasks.values()):
            self._drop(task, error)

    async def _run_group(self) -> None:
        steps = Steps(self._backend, self._replica, self._scripts)
        group = self._group = Group(self._backend, steps, self._waiters, self._confirmations, self._is_wanted)
        failure: KvError | None = None
        is_valid = False
        try:
            await steps.drive(group.run(self._queue, self._on_taken))
            is_valid = self.check_term() and await self._confirm(group)
        except DiskFull:
            # The disk has filled up since the group began. The next one refuses the steps that add data.
            pass
        except KvError as error:
            failure = error
        except Exception as error:
            log.exception("shard=%d a group of Redis commands failed unexpectedly", self._replica.shard)
            failure = KvError(f"internal error ({type(error).__name__})")
        steps.end()
        if not is_valid and (failure is None or isinstance(failure, NotApplied)):
            self._is_proposed = False
        if self.check_term():
            self._group, self._is_proposed = None, False
            self._avoid_starving(not is_valid and failure is None and bool(steps.overlay.ordinary_keys))
            self._settle(group, is_valid, failure)
            if failure is not None:
                await sleep(self._runtime, TICK_S)

    def _avoid_starving(self, has_lost_race: bool) -> None:
        """Steady writes to an ordinary key would make every group void that reads it. So they wait during the
        next two groups at most: the first may still meet writes that are in the log already."""
        self._lost_races = (self._lost_races + 1) % 3 if has_lost_race else 0
        if self._lost_races:
            self._replica.defer_writes()
        else:
            self._replica.resume_writes()

    async def _confirm(self, group: Group) -> bool:
        """Commits the group's op, or runs a read round. Returns False if the group is void."""
        op = group.op(self._term)
        if op is not None:
            return await self._commit(op)
        if not group.tasks:
            return True
        await self._ask(("revision",), "linearizable")
        if not self.check_term():
            return False
        try:
            return group.steps.overlay.are_guards_current()
        except Fatal as error:
            raise self._replica.read_failed(error) from error

    async def _commit(self, op: Write) -> bool:
        is_large = len(op.writes) + len(op.guards) > 2 * FULL_RECORDS
        command = commands.encode(None, [op])
        if is_large:
            await self._backend.turns.next()
        commands.check(command)
        if is_large:
            await self._backend.turns.next()
            if not self.check_term():
                return False
        self._is_proposed = True
        answer = await self._ask(command, None)
        return not WriteResult(*require_ok(answer.result.results[0])).is_void

    def _ask(self, payload: Any, consistency: str | None) -> Promise[Any]:
        """The call stays with this replica. It has no deadline: the next group must see its outcome."""
        promise: Promise[Any] = Promise()
        call = Call(self._replica.shard, payload, math.inf, promise.settle, consistency=consistency)
        call.is_direct = call.is_forwarded = True
        self._router.dispatch(call)
        return promise

    def _settle(self, group: Group, is_valid: bool, failure: KvError | None) -> None:
        for task in group.tasks:
            task.is_in_group = False
        if not is_valid:
            self._waiters.note_written(group.woken_keys)
            for task in reversed(group.tasks):
                self._run_again(task, failure)
            return
        clock_ms = self._replica.known_clock_ms
        for task in group.tasks:
            if task not in group.answers:
                self._begin_wait(task)
            elif (packed := group.answers[task]) is None:
                self._drop(task, OutcomeUnknown("the shard has forgotten what became of the command"))
            elif task.must_be_stored and task not in group.stored:
                self._run_again(task, None)
            else:
                self._drop(task)
                task.answer(packed, clock_ms)

    def _run_again(self, task: Task, failure: KvError | None) -> None:
        wait, is_unapplied = task.wait, failure is None or isinstance(failure, NotApplied)
        if not self._is_held(task):
            self._waiters.remove(task)
        elif wait is not None and wait.is_confirmed and is_unapplied:
            self._waiters.note_written(wait.keys)
            self._plan_wait(task)
        elif failure is not None:
            self._drop(task, failure)
        else:
            self._waiters.remove(task)
            task.set_stage(Stage.WAITING)
            self._enqueue(task, at_front=True)

    # ---- waits -----------------------------------------------------------------------------------

    def _begin_wait(self, task: Task) -> None:
        if task.wait is None or not self._is_held(task):
            self._drop(task)
        else:
            task.wait.is_confirmed = True
            self._on_wait_timer(task)

    def _hurry(self, task: Task) -> None:
        task.parcel.gives_up = True
        self._confirmations.stop_awaiting(task)
        if task.wait is not None:
            task.wait.until = task.parcel.began_s
            self._plan_wait(task)

    def _plan_wait(self, task: Task) -> None:
        assert task.wait is not None
        if task.timer is not None:
            task.timer.cancel()
        delay_s = RETURN_S
        if task.calls:
            until = min(task.wait.until, *(call.payload.held_until_s for call in task.calls))
            delay_s = min(max(0.0, until - self._runtime.now()), WAIT_SLICE_S)
        task.timer = self._runtime.call_later(delay_s, self._on_wait_timer, task)

    def _on_wait_timer(self, task: Task) -> None:
        wait = task.wait
        if wait is None or task.is_in_group or task.is_queued or not self.check_term():
            return
        if not task.has_caller(self._runtime.now()):
            self._drop(task)
        elif wait.until <= self._runtime.now() + TIMER_SLACK_S:
            self._enqueue(task)
        else:
            self._answer_waiting(task)

    def _answer_waiting(self, task: Task) -> None:
        assert task.wait is not None
        # An origin on this node asks again within this call.
        task.answer(pack(Waiting(task.wait.command)), self._replica.known_clock_ms)
        if task.wait is not None:
            self._plan_wait(task)

    # ---- time, and the end of the term -----------------------------------------------------------

    def _tick(self) -> None:
        if not self.check_term():
            return
        if not self._tasks and not self._is_working:
            self._end()
            return
        if self._replica.machine.is_closed:
            # A restore writes keys without waking their waiters.
            self._start()
        now = self._runtime.now()
        for task in (*self._queue, *(self._group.tasks if self._group else ())):
            task.has_caller(now)
        self._runtime.call_later(TICK_S, self._tick)

    def _end(self) -> None:
        self._has_ended = True
        self._on_end()
        self._confirmations.close()
        replica = self._replica
        replica.resume_writes()
        # A stopping node's replica still counts as the leader, so the router would bring the calls back here.
        is_stuck = replica.led_term == self._term and not self._router.shard_map.is_sealed(replica.shard)
        for task in sorted(self._tasks.values(), key=lambda task: task.place):
            self._drop(task)
            calls, task.calls = task.calls, []
            for call in calls:
                call.is_doubtful |= self._is_proposed and task.is_in_group
                call.stage = Stage.WAITING
                if is_stuck or (call.is_doubtful and call.is_forwarded):
                    # This reaches the origin as OutcomeUnknown if the call is doubtful.
                    call.fail(Unavailable(f"this node no longer leads shard {replica.shard}"))
                elif call.done is not None:
                    self._router.dispatch(call)
