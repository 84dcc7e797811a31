"""The queue of locks and semaphores against a model of plain lists: the same answers, also to ops that come
late or twice.

A semaphore has at most as many holders as permits, admits waiters in order, and takes back a dead holder's
permit.
"""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import astuple

from kvstore.store import commands
from kvstore.store.locks import ops as lock_commands
from kvstore.store.locks import queue as lock_queue
from kvstore.store.locks.ops import Enter, EnterSemaphore, Leave, Renew
from kvstore.store.locks.queries import FindQueue
from tests.support.packed_queries import ask_packed
from tests.support.shares import few
from tests.support.tablets import Tablet, make_engines

NAME = b"_locks/jobs"
STEPS = ["new", "new", "new", "again", "wait", "expire", "expire"]
CLAIMS = [letter * 16 for letter in (b"a", b"b", b"c", b"d")]


class Waiter(msgspec.Struct):
    claim: bytes
    not_after: int
    attempts: set[int]
    ttl: int
    due: int
    order: int
    fence: int = 0
    is_taken: bool = False


class Past(msgspec.Struct):
    """What the model remembers of a claim that has no queue entry."""

    void: int
    over: int
    due: int


class Model:
    def __init__(self, clock: int) -> None:
        self.clock = clock
        self.queue: list[Waiter] = []
        self.past: dict[bytes, Past] = {}
        self.permits = 1
        self.revision = 0
        self.fences: list[int] = []

    def of(self, claim: bytes) -> Waiter | None:
        return next((waiter for waiter in self.queue if waiter.claim == claim), None)

    def fence(self) -> int:
        return next((waiter.fence for waiter in self.queue if waiter.fence == self.fences[-1]), 0)

    def holds(self, waiter: Waiter) -> bool:
        return waiter in self.queue[: self.permits]

    def grant(self, waiter: Waiter) -> None:
        self.revision += 1
        waiter.fence = self.revision
        self.fences.append(self.revision)

    def state_of(self, waiter: Waiter) -> list[Any]:
        if not self.holds(waiter):
            return [0, False, self.fence(), waiter.due - self.clock]
        if not waiter.is_taken:
            waiter.is_taken, waiter.due = True, self.clock + waiter.ttl
        return [0, True, waiter.fence, waiter.due - self.clock]

    def forget(self, waiter: Waiter, over: int) -> None:
        self.queue.remove(waiter)
        if waiter.is_taken:
            due = max(self.clock, waiter.not_after) + lock_queue.OVER_MS
            self.past[waiter.claim] = Past(waiter.not_after, over, due)
        elif waiter.not_after >= self.clock:
            self.past[waiter.claim] = Past(waiter.not_after, 0, waiter.not_after + 1)

    def end(self, waiter: Waiter, over: int) -> None:
        was_holder, place = self.holds(waiter), self.permits - 1
        self.forget(waiter, over)
        if not was_holder:
            return
        while self.queue[place:] and self.queue[place].due <= self.clock:
            self.forget(self.queue[place], lock_queue.EXPIRED)
        if self.queue[place:]:
            self.grant(self.queue[place])
            self.queue[place].due = self.clock + min(self.queue[place].ttl, lock_queue.PICKUP_MS)
        elif not self.queue:
            self.revision += 1

    def enter(self, op: Enter) -> list[Any]:
        _, claim, attempt, ttl, wait, not_after, *_ = astuple(op)
        permits = getattr(op, "permits", 1)
        in_time = self.clock <= not_after <= self.clock + wait + lock_queue.AHEAD_MS_MAX
        waiter, past = self.of(claim), self.past.get(claim)
        if waiter is not None:
            if (ttl, permits) != (waiter.ttl, self.permits):
                return [5]
            if attempt not in waiter.attempts:
                if not in_time or not_after <= waiter.not_after:
                    return [10, waiter.not_after]
                waiter.not_after, waiter.is_taken = not_after, False
                waiter.attempts.add(attempt)
                if not waiter.fence:
                    waiter.due = self.clock + wait + lock_queue.LATE_MS
            return self.state_of(waiter)
        if past is not None and past.over:
            return [9]
        void = past.void if past is not None else 0
        if not in_time or (past is not None and not_after <= void):
            return [10, void]
        if self.queue and permits != self.permits:
            self.past[claim] = Past(not_after, 0, not_after + 1)
            return [62, self.permits, permits]
        self.permits = permits
        if len(self.queue) >= permits and not wait:
            self.past[claim] = Past(not_after, 0, not_after + 1)
            return [0, False, self.fence(), 0]
        self.past.pop(claim, None)
        due = self.clock + wait + lock_queue.LATE_MS
        order = self.queue[-1].order + 1 if self.queue else 1
        waiter = Waiter(claim, not_after, {attempt}, ttl, due, order)
        self.queue.append(waiter)
        if self.holds(waiter):
            self.grant(waiter)
        return self.state_of(waiter)

    def leave(self, op: Leave) -> list[Any]:
        _, claim, attempt, not_after, keeps_lock = astuple(op)
        waiter, past = self.of(claim), self.past.get(claim)
        if waiter is not None:
            if not_after is not None:
                waiter.not_after = max(waiter.not_after, not_after)
                if keeps_lock and self.holds(waiter):
                    waiter.attempts.add(attempt)
                    return [*self.state_of(waiter), False]
                waiter.attempts.discard(attempt)
                if waiter.attempts:
                    return [0, False, self.fence(), 0, False]
            self.end(waiter, lock_queue.RELEASED)
            return [0, False, self.fence(), 0, True]
        if not_after is not None and not_after >= self.clock and not_after > (past.void if past else 0):
            over = past.over if past is not None else 0
            self.past[claim] = Past(not_after, over, max(not_after + 1, past.due if past else 0))
        return [0, False, self.fence(), 0, past is not None and past.over == lock_queue.RELEASED]

    def renew(self, op: Renew) -> list[Any]:
        waiter = self.of(op.claim)
        if waiter is None or not self.holds(waiter):
            return [9]
        waiter.is_taken, waiter.due = True, self.clock + waiter.ttl
        return self.state_of(waiter)

    def run(self, op: Enter | Leave | Renew) -> list[Any]:
        return {Leave: self.leave, Renew: self.renew}.get(type(op), self.enter)(op)

    def expire(self) -> None:
        due = sorted((waiter.due, waiter.order) for waiter in self.queue if waiter.due <= self.clock)
        gone = [claim for claim, past in self.past.items() if past.due <= self.clock]
        for when, order in due:
            for waiter in list(self.queue):
                if (waiter.due, waiter.order) == (when, order):
                    self.end(waiter, lock_queue.EXPIRED)
        for claim in gone:
            del self.past[claim]


def _enter(claim: bytes, attempt: int, ttl: int, wait: int, until: int, permits: int) -> Enter:
    fields = (NAME, claim, attempt, ttl, wait, until, b"")
    return Enter(*fields) if permits == 1 else EnterSemaphore(*fields, permits)


def _ops(clock: int, permits: int) -> st.SearchStrategy[Any]:
    claims = st.sampled_from(CLAIMS)
    attempts = st.integers(1, 2)
    ahead = st.sampled_from((-1, 0, 1, 4_000, 9_000, 15_000, 66_000, 90_000))
    not_after = ahead.map(lambda ms: max(0, clock + ms))
    ttl = st.sampled_from((2_000, 30_000))
    wait = st.sampled_from((0, 0, 1_000, 5_000, 30_000))
    return st.one_of(
        st.builds(_enter, claims, attempts, ttl, wait, not_after, st.sampled_from((*[permits] * 7, 1, 3))),
        st.builds(
            lambda claim, attempt, until, keeps: lock_commands.give_up(
                NAME, claim, attempt, not_after_ms=until, keeps_lock=keeps
            ),
            claims,
            attempts,
            not_after,
            st.booleans(),
        ),
        claims.map(lambda claim: lock_commands.release(NAME, claim)),
        claims.map(lambda claim: lock_commands.Renew(NAME, claim)),
    )


@pytest.mark.parametrize("share", few(range(5), 1))
@settings(max_examples=30, deadline=None)
@given(data=st.data())
def test_any_ops_are_answered_as_the_model_answers_them(share: int, data: st.DataObject) -> None:
    with TemporaryDirectory() as directory:
        tablet = Tablet(make_engines("memory"), str(Path(directory) / "t"))
        model = Model(tablet.clock_ms)
        answers: list[Any] = []
        permits = data.draw(st.sampled_from((1, 2)), label="permits")
        for claim in CLAIMS[: data.draw(st.integers(0, 4), label="queued")]:
            op = _enter(claim, 1, 2_000, 5_000, tablet.clock_ms + 9_000, permits)
            assert tablet.run(op)[0] == model.run(op)
        for _ in range(data.draw(st.integers(5, 30), label="steps")):
            kind = data.draw(st.sampled_from(STEPS), label="kind")
            if kind in ("wait", "expire"):
                tablet.clock_ms += data.draw(st.sampled_from((1, 500, 2_000, 6_000, 35_000)), label="ms")
                model.clock = tablet.clock_ms
                if kind == "expire":
                    tablet.run(commands.expire(1, 1000))
                    model.expire()
            else:
                is_new = kind == "new" or not answers
                op = data.draw(
                    _ops(tablet.clock_ms, permits) if is_new else st.sampled_from(answers), label="op"
                )
                answers.append(op)
                assert tablet.run(op)[0] == model.run(op)
            _compare(tablet, model)
        tablet.machine.close()


def _compare(tablet: Tablet, model: Model) -> None:
    found = tablet.machine.query(FindQueue(NAME, 0))
    if not model.queue:
        assert found is None
        assert tablet.get(NAME) is None
    else:
        holders = [(b"", each.fence, each.due) for each in model.queue[: model.permits]]
        assert [(each.value, each.fence, each.due_ms) for each in found.holders] == holders
        assert (found.waiting_count, found.permits) == (len(model.queue[model.permits :]), model.permits)
        assert tablet.get(NAME)[1] == model.fences[-1]
    for claim in CLAIMS:
        waiter = model.of(claim)
        assert ask_packed(tablet.machine, ["claim", NAME, claim]) == (
            None if waiter is None else [waiter.fence]
        )
    assert model.fences == sorted(set(model.fences))
    kinds = [key[9] for key, _ in tablet.pairs() if key[:1] == b"d"]
    assert sorted(kinds) == [5] * len(model.queue) + [6] * len(model.past)
