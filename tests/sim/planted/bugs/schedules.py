"""Bugs in periodic jobs."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.service.coordination import schedules
from kvstore.service.coordination.schedules import Schedules
from kvstore.service.coordination.slots import Record, Slots, Timing
from kvstore.store.txn.ops import OPERATORS, REVISION, Compare
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/apps/test_schedules.py::test_"


@planted(
    0,
    "a declaration commits although the record has changed",
    shown_by=TESTS + "three_workers_put_each_slot_once",
    sign="was put twice",
)
def every_worker_puts_the_slot() -> Iterator[None]:
    with patch.object(schedules, "Compare", lambda key, *_: Compare(key, REVISION, OPERATORS["ge"], 0)):
        yield


@planted(
    0,
    "the record and the job are written one after the other",
    shown_by=TESTS + "a_slot_that_a_quota_refuses_stays_due",
    sign="settled without its job",
)
def slot_is_settled_before_its_job() -> Iterator[None]:
    commit = Schedules._commit

    async def in_two(self: Schedules, queue: Any, key: bytes, revision: int, record: Any, puts: Any) -> Any:
        done = await commit(self, queue, key, revision, record, [])
        return await commit(self, queue, key, done.revision, record, puts) if puts else done

    with patch.object(Schedules, "_commit", in_two):
        yield


@planted(
    0,
    "the slots of an outage are dropped",
    shown_by=TESTS + "the_slots_of_an_outage_become_one_job",
    sign="is in no job",
)
def missed_slots_are_dropped() -> Iterator[None]:
    filled = Slots.filled
    with patch.object(Slots, "filled", lambda slots, value: filled(Slots(slots.last_s, slots.last_s), value)):
        yield


@planted(
    0,
    "a node whose clock is behind turns the record back",
    shown_by=TESTS + "nodes_whose_clocks_differ_put_no_slot_twice",
    sign="was put twice",
)
def slow_clock_repeats_slots() -> Iterator[None]:
    declared = Record.declared

    def turned_back(record: Record, timing: Timing, now_s: int) -> Any:
        return declared(Record(record.timing, min(record.settled_s, now_s)), timing, now_s)

    with patch.object(Record, "declared", turned_back):
        yield
